"""Delayed delivery by level."""
