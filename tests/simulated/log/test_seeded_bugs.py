"""Each seeded bug of `seeded_bugs.py` is noticed by the test that it names, which is green without it."""

from __future__ import annotations

import inspect
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.log.seeded_bugs import BUGS
from trmq.log.durability import slices


def play(test: Any, patch: pytest.MonkeyPatch) -> None:
    """Run a test as pytest would, with the first value of each of its parameters."""
    values: dict[str, Any] = {"autojump_clock": None, "monkeypatch": patch}
    for mark in getattr(test, "pytestmark", ()):
        if mark.name == "parametrize":
            values[mark.args[0]] = mark.args[1][0]
    values = {name: values[name] for name in inspect.signature(test).parameters}
    if inspect.iscoroutinefunction(test):
        trio.run(lambda: test(**values), clock=MockClock(autojump_threshold=0))
    else:
        test(**values)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(BUGS))
def test_a_seeded_bug_is_noticed(name: str) -> None:
    seed, test = BUGS[name]
    with pytest.MonkeyPatch.context() as patch:
        seed(patch)
        patch.setattr(slices, "SLICE_RECORDS", 3)
        patch.setattr(slices, "GATHER_RECORDS", 12)
        patch.setattr(slices, "GATHER_RECORDS_MAX", 12)
        with pytest.raises((AssertionError, ExceptionGroup)):
            play(test, patch)
