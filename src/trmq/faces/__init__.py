"""The parts of `trmq.aio` and `trmq.sync`. Both put proxy objects in front of the one client, which runs on Trio.

A new method or class of the client needs no code here. `proxies.py` has the rules by which the proxies pass it on.
"""
