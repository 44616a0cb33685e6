"""Helpers for code that runs on the event loop: waiting, giving way, nurseries, replacing a file, and writing log lines."""
