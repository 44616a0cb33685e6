"""Fuzzes the parsers and ports that a peer without credentials reaches: `PYTHONPATH=tests python -m fuzz`."""
