"""Lets a machine use the steps of another one without drawing them, so that all its examples go to its own rare situations."""

from __future__ import annotations

import inspect


def without_rules(machine):
    """A subclass of `machine` in which the rules that it defines, and its first step, are plain methods."""
    methods = {name: inspect.unwrap(value) for name, value in vars(machine).items() if inspect.isfunction(value)}
    return type(machine.__name__, (machine,), methods)
