"""What `trmq.aio` and `trmq.sync` are made of. Both put proxies in front of the one client, which runs on Trio.

A new method or class of the client needs no code here. `proxies.py` tells the rules by which it crosses the border.
"""
