"""Small tools for Trio tasks: `Signal` and `Broadcast` wake tasks, and `paced` lets other tasks run during a long loop.

With a `Watermark`, tasks wait for an offset. With a `Signal` or a `Broadcast`, they wait until something has changed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, Self, TypeVar

import trio

from trmq.runtime.pacing import Pace

Item = TypeVar("Item")


class Signal:
    """An event that can be set again and again. Any code may set it, and one task waits for it.

    A `set` while the task is busy is kept for its next `wait`. Several calls count as one.
    """

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event = trio.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    def clear(self) -> None:
        """Forget the calls of `set` so far: the task is about to do their work."""
        if self._event.is_set():
            self._event = trio.Event()

    async def wait(self) -> None:
        """Wait until the signal is set, then clear it. A cancelled wait clears nothing."""
        await self._event.wait()
        self.clear()


class Broadcast:
    """Wakes all tasks that wait at this moment, and keeps nothing for later ones. Use it as `while not condition: await changed.wait()`."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting = trio.lowlevel.ParkingLot()

    def notify_all(self) -> None:
        if self._waiting:
            self._waiting.unpark_all()

    async def wait(self) -> None:
        await self._waiting.park()


class paced(Generic[Item]):
    """`async for item in paced(items)` has a checkpoint between two items whenever a step is over; see `pacing`."""

    def __init__(self, items: Iterable[Item], pace: Pace | None = None) -> None:
        """Give nested loops the same `pace`, so that their work counts for one step."""
        self._items = iter(items)
        self._pace = pace or Pace()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Item:
        if self._pace.due():
            await trio.lowlevel.checkpoint()
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None
