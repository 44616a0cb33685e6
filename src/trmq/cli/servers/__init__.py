"""The commands that run a server. They need no extra."""
