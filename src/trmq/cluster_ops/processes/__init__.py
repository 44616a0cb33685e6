"""Runs the servers of one machine as child processes: `nodes.py` plans them, and `supervisor.py` starts, restarts and stops them."""
