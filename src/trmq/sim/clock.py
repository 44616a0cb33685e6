"""Simulated time: when all tasks wait, the clock jumps to the next deadline.

`JumpClock` gives exactly the times of Trio's `MockClock` with `autojump_threshold=0`, but needs no empty turn of the run loop. A
simulated socket waits on a `Wakeup`. A parking lot inside `move_on_at` would cost several times as much, for each piece of data.
"""

from __future__ import annotations

import heapq
from itertools import count

import trio

from trmq.sim.trio_internals import scheduler


class Wakeup:
    """Lets one task sleep until it is woken or a time is reached. The task must check its condition again."""

    __slots__ = ("_sleeper", "_sleeps")

    def __init__(self) -> None:
        self._sleeper: trio.lowlevel.Task | None = None
        self._sleeps = 0  # numbers the waits, so that an old alarm does not end a new wait

    def wake(self) -> None:
        sleeper = self._sleeper
        if sleeper is not None:
            self._sleeper = None
            trio.lowlevel.reschedule(sleeper)

    async def wait(self, until: float | None = None) -> None:
        """Sleep until `wake` is called, or until a time in the future."""
        assert self._sleeper is None
        self._sleeper = trio.lowlevel.current_task()
        self._sleeps += 1
        if until is not None:
            clock = trio.lowlevel.current_clock()
            if not isinstance(clock, JumpClock):
                with trio.move_on_at(until):
                    await trio.lowlevel.wait_task_rescheduled(self._give_up)
                return
            clock.alarm(until, self, self._sleeps)
        await trio.lowlevel.wait_task_rescheduled(self._give_up)

    def _give_up(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        """End the wait of a task that is cancelled. Trio calls this as the abort function."""
        self._sleeper = None
        return trio.lowlevel.Abort.SUCCEEDED


class Stuck(Exception):
    """The run passed its time limit: a task waits for ever, or cannot be cancelled."""


class JumpClock(trio.abc.Clock):
    """A Trio clock that jumps to the next deadline when all tasks wait. It starts at 0.

    A jump beyond `end` stops Trio with `Stuck` as the cause.
    """

    def __init__(self, end: float = float("inf")) -> None:
        self._now = 0.0
        self._end = end
        self._alarms: list[tuple[float, int, Wakeup, int]] = []
        """A heap of (time, order of arrival, wakeup, number of its wait)."""
        self._order = count()

    def start_clock(self) -> None: ...

    def current_time(self) -> float:
        return self._now

    def jump(self, seconds: float) -> None:
        """Let time pass within one step, as in a task that computes for long."""
        self._now += seconds
        self._ring()

    def alarm(self, at: float, wakeup: Wakeup, sleep: int) -> None:
        """Wake the task at that time, if it is still in wait number `sleep`."""
        assert at > self._now
        heapq.heappush(self._alarms, (at, next(self._order), wakeup, sleep))

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Trio calls this when no task can run. Jump to `deadline` or an earlier alarm, unless a task is in `wait_all_tasks_blocked`."""
        alarms = self._alarms
        # Drop the alarms of waits that have ended, so that the clock does not stop at their times.
        while alarms and (alarms[0][2]._sleeper is None or alarms[0][2]._sleeps != alarms[0][3]):
            heapq.heappop(alarms)
        if alarms and alarms[0][0] < deadline:
            deadline = alarms[0][0]
        if deadline == float("inf") or scheduler.GLOBAL_RUN_CONTEXT.runner.waiting_for_idle:
            return deadline
        if deadline > self._end:
            raise Stuck(f"the run did not end within {self._end:.0f} simulated seconds")
        if deadline > self._now:
            self._now += deadline - self._now  # rounds exactly as MockClock does
        self._ring()
        return 0.0

    def _ring(self) -> None:
        """Wake the tasks whose alarms are due."""
        alarms = self._alarms
        while alarms and alarms[0][0] <= self._now:
            _, _, wakeup, sleep = heapq.heappop(alarms)
            if wakeup._sleeps == sleep:
                wakeup.wake()
