"""Formats and small algorithms that servers, clients and commands share. Nothing here waits, or does I/O."""
