"""Flushes, checkpoints, truncation and retention: what reaches the disk, and in which order."""
