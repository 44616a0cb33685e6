"""`Patience`: reads of records that say what is done. To pass over such a record would deliver messages again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import TypeVar

import trio

from trmq.errors import Unreadable
from trmq.host import Disk
from trmq.log.cold_reads import loaded

T = TypeVar("T")
PATIENCE_S, AGAIN_S, SPENT_S = 10.0, 0.5, 60.0


class Patience:
    """Repeats a failed read for `PATIENCE_S`. If that does not help, it repeats none for `SPENT_S`: a bad sector may have many records."""

    def __init__(self, disk: Disk) -> None:
        self._disk, self._spent_until = disk, -inf

    async def read(self, read: Callable[[], T]) -> T:
        """Like `loaded`. Raises `Unreadable`."""
        return await self.repeat(partial(loaded, self._disk, read))

    async def repeat(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """For work that must begin again after a failed read. Raises `Unreadable`."""
        until = trio.current_time() + PATIENCE_S
        while True:
            try:
                return await attempt()
            except Unreadable:
                if (now := trio.current_time()) >= until:
                    self._spent_until = now + SPENT_S
                if now < self._spent_until:
                    raise
            await trio.sleep(AGAIN_S)
