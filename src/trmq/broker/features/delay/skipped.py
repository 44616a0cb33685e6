"""Delayed messages that an earlier release has skipped, because the disk could not read them. No new ones are added.

They are saved with the offsets until a master has delivered them. Retention leaves them in the log. Upholds P-DLY-3.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import trio

from trmq.errors import DiskFull
from trmq.host import WouldBlock

PAUSE_S = 30.0
"""The pause after a message that is not due, or finds no room."""

Place = tuple[int, int]
"""Queue id and queue offset."""


class Skipped:
    """The skipped messages of one topic."""

    def __init__(self) -> None:
        self._since: dict[Place, float] = {}  # Trio time

    def places(self) -> list[Place]:
        return list(self._since)

    def first(self, queue_id: int, default: int) -> int:
        """The lowest skipped offset of this queue."""
        return min((offset for queue, offset in self._since if queue == queue_id), default=default)

    def remove(self, queue_id: int, offset: int) -> None:
        del self._since[queue_id, offset]

    def replace(self, places: Iterable[Place]) -> None:
        """Make these places the only skipped ones. They count as loaded now."""
        self._since = dict.fromkeys(places, trio.current_time())

    def end_at(self, queue_id: int, end: int) -> None:
        """Forget the places from queue offset `end` on: the worker reads them again in order."""
        self._since = {place: since for place, since in self._since.items() if place[0] != queue_id or place[1] < end}

    async def run(self, retry: Callable[[int, int, float], Awaitable[None]]) -> None:
        """Run until none is left. `retry` gets a place and the seconds since it was loaded, and calls `remove` when it is done with it."""
        while self._since:
            for place in self.places():
                if place in self._since:
                    with suppress(DiskFull):
                        try:
                            await retry(*place, trio.current_time() - self._since[place])
                        except WouldBlock as blocked:
                            await blocked.over()
                await trio.sleep(PAUSE_S if place in self._since else 0)
