"""Outgoing requests that wait for their answers, and their timeouts.

A cancel scope for each request would cost a seventh of a send, and nearly all answers come long before their deadline. So requests first
share one timer. Only those that are still open when it expires go on in a cancel scope of their own.
"""

from __future__ import annotations

from math import inf

import trio

from trmq.runtime.signals import Signal
from trmq.wire.command import Command

LATE = 0.01
"""The event loop is late if it notices a deadline more than this many seconds after it."""
CATCH_UP = 1.0
"""The most seconds that a request waits longer if the event loop is late."""


class Pending:
    """An outgoing request that waits for its answer."""

    __slots__ = ("answer", "is_over", "number", "woken")

    def __init__(self, number: int) -> None:
        self.number = number  # the position of its frame among all posted frames
        self.woken = trio.Event()
        self.answer: Command | None = None
        self.is_over = False

    def end(self) -> None:
        """Wake the waiting task for good: the `answer` has come, or the connection has ended."""
        self.is_over = True
        self.woken.set()


class SharedTimer:
    """One timer for many requests. It expires no later than the deadline of any request that waits for it. One task must be in `run`."""

    def __init__(self) -> None:
        self._waiting: dict[Pending, None] = {}
        self._expires_at = inf
        self._sleep = trio.CancelScope()

    async def wait(self, pending: Pending, deadline: float) -> None:
        """Return when the request is over, or at its deadline."""
        if deadline < self._expires_at:
            self._expires_at = self._sleep.deadline = deadline
        self._waiting[pending] = None
        try:
            await pending.woken.wait()
        finally:
            del self._waiting[pending]
        if not pending.is_over:
            # The shared timer has expired, perhaps for another request's deadline. Wait for the rest of this one's time.
            pending.woken = trio.Event()
            with trio.move_on_at(deadline):
                await pending.woken.wait()
            if not pending.is_over:
                await catch_up(pending.woken, deadline)

    async def run(self) -> None:
        """Wake all waiting requests each time that the timer expires, until cancelled."""
        while True:
            with self._sleep:
                await trio.sleep_forever()
            self._expires_at = inf
            self._sleep = trio.CancelScope()
            for pending in self._waiting:
                pending.woken.set()


async def catch_up(event: trio.Event | Signal, deadline: float) -> None:
    """Wait a little longer for `event` if the event loop noticed `deadline` late. A busy program (a hundred thousand new tasks, say) may
    not have sent the request or read the answer yet. That delay is not the peer's fault."""
    if trio.current_time() - deadline > LATE:
        with trio.move_on_after(CATCH_UP, shield=True):
            await event.wait()
