"""Deterministic scheduling: the same seed gives the same order of tasks.

Trio runs each batch of ready tasks in random order. With `_ALLOW_DETERMINISTIC_SCHEDULING` it sorts the batch by creation, and then
shuffles it with the generator `_r`. This module seeds that generator. Time jumps whenever all tasks wait.

`hold_back` stops the tasks of one host, as SIGSTOP stops a process.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, TypeVar

import trio

from trmq.sim.clock import JumpClock, Stuck
from trmq.sim.trio_internals import scheduler

T = TypeVar("T")
RUNS_ON: ContextVar[object] = ContextVar("RUNS_ON", default=None)
"""The host a task belongs to; a task's children inherit it."""
_held: dict[int, list[scheduler.Task]] = {}
"""The ready tasks of each paused host, by the host's id."""
_make_ready = scheduler.Runner.reschedule


def seed_scheduling(seed: object) -> None:
    """Make the order in which Trio runs ready tasks a function of `seed`, from now on."""
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]  # Trio declares it final
    scheduler._r.seed(f"schedule/{seed}")  # string seeds do not depend on the hash seed


def run_seeded(main: Callable[[], Awaitable[T]], seed: object, end: float = float("inf")) -> T:
    """`trio.run` in simulated time. The same seed always gives the same run. Raises `clock.Stuck` if the run has not ended at `end`."""
    seed_scheduling(seed)
    try:
        return trio.run(main, clock=JumpClock(end))
    except trio.TrioInternalError as error:
        if isinstance(error.__cause__, Stuck):
            raise error.__cause__ from None
        raise


def hold_back(host: object) -> Callable[[], None]:
    """Stop every task of `host` until the returned function is called."""
    key = id(host)
    _held[key] = []
    scheduler.Runner.reschedule = _reschedule  # type: ignore[assignment,method-assign]
    _set_aside(scheduler.GLOBAL_RUN_CONTEXT.runner)

    def resume() -> None:
        tasks = _held.pop(key)
        if not _held:
            scheduler.Runner.reschedule = _make_ready  # type: ignore[method-assign]
        for task in tasks:
            task._runner.runq.append(task)

    return resume


def _reschedule(self: scheduler.Runner, task: scheduler.Task, *args: Any) -> None:
    """Replaces Trio's `Runner.reschedule` while a host is paused, so that its tasks do not stay in the run queue."""
    _make_ready(self, task, *args)
    _set_aside(self)


def _set_aside(runner: scheduler.Runner) -> None:
    """Move the ready tasks of paused hosts from Trio's run queue to `_held`."""
    for task in list(runner.runq):
        held = _held.get(id(task.context.get(RUNS_ON)))
        if held is not None:
            runner.runq.remove(task)
            held.append(task)
