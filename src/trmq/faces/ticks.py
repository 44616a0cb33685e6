"""`Ticks`: gives Trio its turns in an asyncio loop, without a second thread.

In Trio's own guest mode a helper thread waits for I/O, and each answer of a broker costs two thread switches. On Linux, asyncio can watch
Trio's epoll descriptor instead. That needs some private names of Trio. If one is missing, or on another system, Trio's own way is used.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextvars import Context
from math import inf
from typing import Any

import sniffio
import trio
from outcome import Error

ROUNDS = 4
"""The most rounds of Trio's scheduler in one turn."""
TIMER_S = 0.001
"""The precision of the loops' timers. uvloop would spin for a shorter time."""


class Ticks:
    """Runs Trio's scheduler from callbacks of the asyncio loop. One such turn is a *tick*.

    A tick comes when Trio's descriptor has events, when Trio's next deadline is due, or after `soon`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.watched: int | None = None
        """The descriptor that asyncio watches.

        None if Trio's own way is used, and after the run's end. It is a copy, because Trio closes its own descriptor while asyncio still
        knows it.
        """
        self._loop = loop
        self._context = Context()
        self._tried = self._due = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf

    def schedule(self, guest_tick: Any) -> None:
        """Trio's `run_sync_soon_not_threadsafe`.

        The first call takes the scheduling over from Trio, if the private names exist. Otherwise each call just schedules Trio's own tick.
        """
        if not self._tried:
            self._tried = True
            try:
                self._state = state = guest_tick.__self__
                self._runner = state.runner
                self._send: Callable[[object], float] = state.unrolled_run_gen.send
                self._poll = self._runner.io_manager.get_events
                descriptor = self._runner.io_manager._epoll.fileno()
                # Only tests that these attributes exist.
                self._runner.guest_tick_scheduled, self._runner.main_task_outcome, state.done_callback  # noqa: B018
            except AttributeError:
                pass
            else:
                self.watched = os.dup(descriptor)
                self._loop.add_reader(self.watched, self._tick)
                self.soon()
                return
        self._loop.call_soon(guest_tick)

    def soon(self) -> None:
        """Schedule a tick. Call this before waking a Trio task: otherwise Trio asks for its turn through a socket, which costs more."""
        if not self._due and self.watched is not None:
            self._due = self._runner.guest_tick_scheduled = True
            self._loop.call_soon(self._due_tick, context=self._context)

    def _due_tick(self) -> None:
        self._due = False
        self._tick(polls=False)  # asyncio gives another turn if there are events

    def _timer_tick(self) -> None:
        self._timer_at = inf
        self._tick()

    def _tick(self, polls: bool = True) -> None:
        """Run Trio's scheduler until it would wait, for at most `ROUNDS` rounds, and arrange the next tick.

        With `polls`, the first round gets the I/O events that are ready.
        """
        if self.watched is None:
            return None
        self._runner.guest_tick_scheduled = True
        library = sniffio.thread_local.name
        sniffio.thread_local.name = "trio"
        try:
            for number in range(ROUNDS):
                timeout = self._send(self._poll(0) if polls and not number else ())
                if timeout > 0:
                    break
        except StopIteration:
            return self._end(self._runner.main_task_outcome)
        except trio.TrioInternalError as error:
            return self._end(Error(error))
        finally:
            sniffio.thread_local.name = library
        if timeout <= 0:
            return self.soon()
        self._runner.guest_tick_scheduled = self._due
        at = self._loop.time() + timeout
        if at < self._timer_at - TIMER_S:  # an earlier timer stays: a needless turn is cheaper than a new timer for each request
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(max(timeout, TIMER_S), self._timer_tick, context=self._context)
            self._timer_at = at
        return None

    def _end(self, outcome: object) -> None:
        """Stop watching after Trio's run has ended, and report its outcome."""
        assert self.watched is not None
        self._loop.remove_reader(self.watched)
        os.close(self.watched)
        self.watched = None
        if self._timer is not None:
            self._timer.cancel()
        self._state.done_callback(outcome)
