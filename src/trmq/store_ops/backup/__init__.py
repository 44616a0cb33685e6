"""The work of `trmq store backup` and `trmq store restore`. docs/internals/backup.md has the design."""
