"""`LeaseTable`: the `Progress` of each group and queue, the number of their leases, and one heap of the times to look at them."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable

import trio

from trmq.runtime.signals import Signal

from .progress import Lease, Place, Progress


class LeaseTable(dict[Place, Progress]):
    """The `Progress` of each place. `leased` is always the number of the leases in all of them.

    Pop and lite topics each have one table. Change it, and the leases in it, only with these methods.
    """

    __slots__ = ("_sooner", "_wakes", "leased")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Make the table empty. No task may be waiting in `next_due`."""
        self.clear()
        self.leased = 0
        self._wakes: list[tuple[float, Place]] = []
        self._sooner = Signal()

    def add(self, progress: Progress) -> None:
        self.drop(progress.place)
        self[progress.place] = progress
        progress.dropped = False
        self.leased += len(progress.leases)
        self.wake_at(progress, progress.deadline)

    def drop(self, place: Place) -> None:
        if (progress := self.pop(place, None)) is not None:
            progress.dropped = True
            self.leased -= len(progress.leases)

    def lend(self, progress: Progress, offsets: Iterable[int], lease: Lease) -> None:
        before = len(progress.leases)
        progress.lend(offsets, lease)
        self.leased += len(progress.leases) - before
        if lease.until < progress.wake_at:
            self.wake_at(progress, progress.deadline)

    def finish(self, progress: Progress, offsets: Iterable[int]) -> None:
        before = len(progress.leases)
        progress.finish(offsets)
        self.leased += len(progress.leases) - before

    def wake_at(self, progress: Progress, at: float) -> None:
        """Have `next_due` return `progress` at this Trio time, unless it is due earlier already."""
        if at < progress.wake_at:
            if len(self._wakes) > 2 * len(self) + 64:  # most entries are stale
                self._wakes = [(one.wake_at, place) for place, one in self.items() if one.wake_at < math.inf]
                heapq.heapify(self._wakes)
            if not self._wakes or at <= self._wakes[0][0]:
                self._sooner.set()
            progress.wake_at = at
            heapq.heappush(self._wakes, (at, progress.place))

    async def next_due(self) -> Progress:
        """Wait until the `wake_at` of some `Progress` has come, and return that one.

        Only one task may call this. It must call `wake_at` if it wants to get the same `Progress` again.
        """
        while True:
            with trio.move_on_at(self._wakes[0][0] if self._wakes else math.inf):
                await self._sooner.wait()
            if self._wakes and self._wakes[0][0] <= trio.current_time():
                at, place = heapq.heappop(self._wakes)
                # An entry is stale if its `Progress` was dropped, or has got another time.
                if (progress := self.get(place)) is not None and progress.wake_at == at:
                    progress.wake_at = math.inf
                    return progress
