"""Runs a machine, and names its properties at the end of pytest's output."""

from __future__ import annotations

import logging

import pytest

from property.machine import STEPS_MAX, search
from property.parked_run import ParkedRun
from support.parts import PROPERTIES

EXAMPLES, LONG_EXAMPLES = 25, 7000
"""For each machine."""


@pytest.fixture(autouse=True)
def simulation(seed):
    """The servers' log of each fault of each example would bury the steps of a failure."""
    logging.disable(logging.CRITICAL)
    yield
    ParkedRun.close_current()
    logging.disable(logging.NOTSET)


@pytest.fixture
def report(record_property):
    """Adds lines to the end of pytest's output. Plain `pytest` shows only the first, so that must stand alone."""
    return lambda *lines: record_property(PROPERTIES, "\n".join(lines))


@pytest.fixture
def examples(profile):
    return LONG_EXAMPLES if profile == "long" else EXAMPLES


@pytest.fixture
def check_machine(seed, examples, profile, report):
    def check(machine, examples=examples, steps=STEPS_MAX):
        witnesses = search(machine, seed, examples, steps=steps)
        report(f"{machine.__name__}, {examples} examples; with each clause, the cases in which it applied:")
        for when, properties in (("always", machine.ALWAYS), ("in the end", machine.IN_THE_END)):
            for name, clauses in properties.items():
                unused = [id for id in clauses if not witnesses[id]]
                may_be_unused = 0 if profile == "long" else len(clauses) - 1  # a short search misses some rare situations
                assert len(unused) <= may_be_unused, f"'{name}' held, but {unused} never applied"
                report(f"  {when}: {name} ({', '.join(f'{id}: {witnesses[id]}' for id in clauses)})")

    return check
