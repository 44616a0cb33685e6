"""The consumers that pop."""
