"""Measures tests/property with bugs that nobody chose: `PYTHONPATH=tests python -m mutation`."""
