"""The commit log: segments, checksums, and the scan."""
