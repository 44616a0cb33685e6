"""The window of recent keys, with which the broker recognises a repeated send."""
