"""Delayed messages that their level has passed over because the disk could not read them.

They are tried in turn until it can. delayOffset.json names them, so they outlive a restart, and a slave that becomes the master delivers
them from its own copy. Retention leaves them in the log, like all that waits. Upholds P-DLY-3.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import trio

from trmq.errors import DiskFull
from trmq.host import Held
from trmq.log.index_files import UNUSABLE

PAUSE_S = 30.0
"""After each try in vain: a disk may do nothing else for seconds while it tries to read a bad sector."""

Place = tuple[int, int]
"""Level and queue offset."""


class Owed:
    """Those of one broker."""

    def __init__(self) -> None:
        self._since: dict[Place, float] = {}  # Trio time
        self._added = trio.Event()

    def places(self) -> list[Place]:
        return list(self._since)

    def first(self, level: int, default: int) -> int:
        """The lowest queue offset in this level."""
        return min((offset for number, offset in self._since if number == level), default=default)

    def add(self, level: int, offset: int) -> None:
        self._since[level, offset] = trio.current_time()
        self._added.set()

    def settle(self, level: int, offset: int) -> None:
        del self._since[level, offset]

    def replace(self, places: Iterable[Place]) -> None:
        self._since = {place: trio.current_time() for place in places if place[0] > 0}

    def end_at(self, level: int, end: int) -> None:
        """The level goes on at queue offset `end`: from there on it has passed over nothing."""
        self._since = {place: since for place, since in self._since.items() if place[0] != level or place[1] < end}

    async def run(self, deliver: Callable[[int, int, float], Awaitable[None]]) -> None:
        """Until cancelled. `deliver` is given a place and for how long (s) it is owed, and calls `settle` if it is so no more."""
        while True:
            if not self._since:
                self._added = trio.Event()
                await self._added.wait()
            for place in self.places():
                if place in self._since:
                    with suppress(DiskFull, *UNUSABLE):
                        try:
                            await deliver(*place, trio.current_time() - self._since[place])
                        except Held as held:
                            await held.over()
                await trio.sleep(PAUSE_S if place in self._since else 0)
