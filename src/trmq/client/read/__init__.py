"""The reader, which joins no group."""
