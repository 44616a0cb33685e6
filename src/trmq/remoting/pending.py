"""An outgoing request that waits for its answer."""

from __future__ import annotations

import trio

from trmq.wire.command import Command

LATE, CATCH_UP = 0.01, 1.0
"""Seconds. If the event loop notices a deadline more than `LATE` after it, the request waits up to `CATCH_UP` longer."""


class Pending:
    __slots__ = ("answer", "event", "number")

    def __init__(self, number: int) -> None:
        self.number = number  # the position of its frame among all posted frames
        self.event = trio.Event()
        self.answer: Command | None = None


async def catch_up(event: trio.Event, deadline: float) -> None:
    """Wait a little longer for `event` if the event loop noticed `deadline` late. A busy program (a hundred thousand new tasks, say) may
    not have sent the request or read the answer yet. That delay is not the peer's fault."""
    if trio.current_time() - deadline > LATE:
        with trio.move_on_after(CATCH_UP, shield=True):
            await event.wait()
