"""`Watermark`: a number that only grows, and tasks that wait for it to reach a value.

Flush, replication, confirm and dispatch all wait for a log offset in this way. Ends are exclusive: `reach(end)` returns when every byte
below `end` is covered. Only a truncation lowers the value: `reset` fails the waiting tasks. Nothing polls.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count

import trio

from trmq.errors import OffsetOutOfRange


class Watermark:
    """An offset that only grows, except at a `reset`. Tasks wait for it with `reach`."""

    __slots__ = ("_cancelled", "_order", "_value", "_waiters", "_watchers")

    def __init__(self, value: int = 0) -> None:
        self._value = value
        self._waiters: list[tuple[int, int, trio.Event]] = []
        """A heap of (awaited offset, order of arrival, event). An entry whose event is set belongs to a cancelled wait."""
        self._cancelled = 0  # cancelled waits since the last clean-up
        self._order = count()
        self._watchers: list[Callable[[int], None]] = []

    @property
    def value(self) -> int:
        return self._value

    @contextmanager
    def watching(self, watcher: Callable[[int], None]) -> Iterator[None]:
        """During the block, call `watcher(value)` inside every `advance` that raises the value. This saves a task switch. The watcher must
        not wait or advance this watermark."""
        self._watchers.append(watcher)
        try:
            yield
        finally:
            self._watchers.remove(watcher)

    def advance(self, to: int) -> None:
        """Raise the value to `to`, call the watchers and wake the waiting tasks. A lower value changes nothing. Not a checkpoint."""
        if to <= self._value:
            return
        self._value = to
        for watcher in self._watchers:
            watcher(to)
        while self._waiters and self._waiters[0][0] <= to:
            heapq.heappop(self._waiters)[2].set()

    def reset(self, to: int) -> None:
        """Lower the value after a truncation. Tasks that wait for a higher value get `OffsetOutOfRange`."""
        self._value = to
        waiters = self._waiters
        self._waiters = []
        for _, _, event in waiters:
            event.set()

    async def reach(self, offset: int) -> int:
        """Wait until value >= offset and return the value. Always a checkpoint. Raises `OffsetOutOfRange` after `reset` below."""
        if self._value >= offset:
            await trio.lowlevel.checkpoint()
            return self._value
        event = trio.Event()
        heapq.heappush(self._waiters, (offset, next(self._order), event))
        try:
            await event.wait()
        except trio.Cancelled:
            event.set()  # only mark the entry: a search would be slow when thousands are cancelled at once
            self._cancelled += 1
            # Remove the marked entries when they may be more than half of the heap.
            if 2 * self._cancelled > len(self._waiters):
                self._cancelled = 0
                self._waiters = [entry for entry in self._waiters if not entry[2].is_set()]
                heapq.heapify(self._waiters)
            raise
        if self._value < offset:
            raise OffsetOutOfRange(f"truncated to {self._value} while waiting for {offset}")
        return self._value
