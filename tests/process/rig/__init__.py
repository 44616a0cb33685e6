"""The one rig for real processes, for tests and benchmarks. Begin with `cluster.py`."""
