"""Builds the files of a new cluster of whole machines, for `trmq cluster init` and `renew`. It connects to no server."""
