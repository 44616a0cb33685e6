"""Runs a machine, and names its properties at the end of pytest's output."""

from __future__ import annotations

import logging

import pytest

from property.machine import STEPS_MAX, search
from property.parked_run import ParkedRun

EXAMPLES, LONG_EXAMPLES = 25, 7000
"""For each machine."""
REPORT = "properties"


@pytest.fixture(autouse=True)
def simulation(seed):
    """The servers' log of each fault of each example would bury the steps of a failure."""
    logging.disable(logging.CRITICAL)
    yield
    ParkedRun.close_current()
    logging.disable(logging.NOTSET)


@pytest.fixture
def report(record_property):
    """Adds lines to the section "properties" of the output."""
    return lambda *lines: record_property(REPORT, "\n".join(lines))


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


def pytest_terminal_summary(terminalreporter):
    passed = sorted(terminalreporter.stats.get("passed", []), key=lambda test: test.nodeid)
    if lines := [text for test in passed for key, text in test.user_properties if key == REPORT]:
        terminalreporter.section("properties that held")
        terminalreporter.line("\n".join(lines))
