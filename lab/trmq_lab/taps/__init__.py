"""Observers of a simulated cluster. They turn its traffic and its disks into history events."""
