"""Recovery of a store after any kind of stop."""
