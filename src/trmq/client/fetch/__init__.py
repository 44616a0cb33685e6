"""What consumers and readers share: pulls, offsets and checks."""
