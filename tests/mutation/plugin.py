"""Runs inside the pytest of a trial. It writes a line of JSON for each test: its CPU time, the probes that it reached, its failure."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

RESULTS, TESTS = "MUTATION_RESULTS", "MUTATION_TESTS"
"""Variables: the file for these lines, and a list in JSON of the tests to run, in their order."""
REACHED: set[str] = set()
AT_IMPORT: set[str] = set()
"""A constant can change each test."""
FAILED: list[str] = []
CRASHES_MAX = 5
"""A mutant that crashes one test may break a clause in another. So a trial goes on until so many tests have failed."""
BEGAN = pytest.StashKey[float]()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A search that must fail is left out. Its test would also fail if the mutant only hid that failure."""
    from property import machine

    machine.SHRINKS = False
    AT_IMPORT.update(REACHED)
    honest = {item.nodeid: item for item in items if not item.get_closest_marker("seeks_a_failure")}
    items[:] = [honest[name] for name in json.loads(os.environ.get(TESTS, "null")) or honest]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[BEGAN] = time.process_time()


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    if error is not None:
        yield error
        for inner in (*getattr(error, "exceptions", ()), error.__cause__):
            yield from _causes(inner)


def _is_about_the_search(failure: pytest.ExceptionInfo[BaseException]) -> bool:
    """An assertion of a test itself says that a situation has come about. A mutant that only changes the timing can break it."""
    place = Path(failure.traceback[-1].path).name
    return failure.type is AssertionError and (place == "conftest.py" or place.startswith("test_"))


def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    causes = [] if call.excinfo is None or _is_about_the_search(call.excinfo) else list(_causes(call.excinfo.value))
    clauses = sorted({clause for cause in causes for clause in getattr(cause, "clauses", ())})
    if causes:
        FAILED.append(item.nodeid)
    if clauses or len(FAILED) >= CRASHES_MAX:
        item.session.shouldfail = "caught"
    if call.when == "call" or causes:
        result = {
            "test": item.nodeid,
            "seconds": time.process_time() - item.stash.get(BEGAN, 0.0),
            "reached": sorted(REACHED | AT_IMPORT),
            "clauses": clauses,
            "error": repr(causes[-1])[:200] if causes else "",
        }
        REACHED.clear()
        with Path(os.environ[RESULTS]).open("a") as results:
            print(json.dumps(result), file=results)
