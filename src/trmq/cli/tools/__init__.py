"""The commands that work on a cluster or a store."""
