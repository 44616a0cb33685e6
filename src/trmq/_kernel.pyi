"""The functions of the kernel. See `trmq.kernel`."""
