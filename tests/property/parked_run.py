"""A Trio run that stands still while Hypothesis chooses the next step.

Hypothesis calls plain functions, and Trio wants to own the call stack. So the run lives in a greenlet. Its main task switches back to the
caller between two jobs, without a checkpoint. The caller therefore acts like that task: it may read the clock, start tasks and inject
faults, and no other task runs meanwhile. There is no thread, so one seed gives one run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, ClassVar

from greenlet import getcurrent, greenlet

from trmq.sim.determinism import run_seeded

END_S = 3000.0
"""A run that is not over at this simulated time is stuck."""


class ParkedRun:
    """`seed` decides the order of tasks. `stack` holds the context managers that stay open between jobs."""

    _current: ClassVar[ParkedRun | None] = None

    def __init__(self, seed: int) -> None:
        ParkedRun.close_current()
        self.stack = AsyncExitStack()
        self._trio = greenlet(partial(run_seeded, self._do_jobs, seed, END_S))
        self._trio.switch()
        ParkedRun._current = self

    async def _do_jobs(self) -> None:
        async with self.stack:
            result = None
            while job := getcurrent().parent.switch(result):
                result = await job()

    @property
    def is_over(self) -> bool:
        return self._trio.dead

    def do(self, job: Callable[[], Awaitable[Any]]) -> Any:
        """Let all tasks run until the job returns. An error of the job or of any other task ends the run, and is raised here."""
        assert not self.is_over, "the run has ended"
        return self._trio.switch(job)

    def close(self) -> None:
        if not self.is_over:
            self._trio.switch(None)

    @classmethod
    def close_current(cls) -> None:
        """A thread has room for only one Trio run. Pasted steps that fail never reach their teardown, and leave theirs open."""
        if cls._current is not None:
            cls._current.close()
