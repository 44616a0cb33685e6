"""`trmq store check`: verifies a store, and writes nothing."""
