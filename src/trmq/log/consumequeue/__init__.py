"""The consume queues."""
