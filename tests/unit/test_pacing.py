"""A long loop gives way by the clock of its server."""

from __future__ import annotations

import contextvars
from itertools import accumulate

from trio.testing import assert_checkpoints, assert_no_checkpoints

from trmq.runtime.pacing import STEP_S, UNTIMED_ITEMS, Pace, step_clock
from trmq.runtime.signals import paced


def dues(*gaps):
    """The answers of `due`, when so many steps' time passes before each call."""
    times = accumulate(gaps, lambda at, gap: at + gap * STEP_S, initial=0)

    def run():
        step_clock.set(lambda: next(times))
        pace = Pace()
        return [pace.due() for _ in gaps]

    return contextvars.copy_context().run(run)


def test_a_step_ends_when_its_time_is_used():
    assert dues(0.4, 0.4, 0.4) == [False, False, True]
    assert dues(5) == [True]


def test_the_time_of_other_tasks_does_not_count():
    assert dues(2, 100, 0.6, 0.6) == [True, False, False, True]


async def test_only_a_long_loop_has_a_checkpoint():
    with assert_no_checkpoints():
        assert [item async for item in paced(range(3))] == [0, 1, 2]
    with assert_checkpoints():
        assert [item async for item in paced(range(UNTIMED_ITEMS))] == list(range(UNTIMED_ITEMS))
