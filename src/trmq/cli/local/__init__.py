"""`trmq dev` and `trmq demo`: a cluster of processes on this machine."""
