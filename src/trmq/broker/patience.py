"""`Patience`: reads of records that say what is done. To pass over such a record would deliver messages again."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import trio

from trmq.errors import Unreadable
from trmq.host import Disk
from trmq.log.cold_reads import loaded

T = TypeVar("T")
PATIENCE_S, AGAIN_S = 10.0, 0.5


class Patience:
    """Repeats a failed read for `PATIENCE_S`. If that did not help, it repeats no later read: a bad sector may have many records."""

    def __init__(self, disk: Disk) -> None:
        self._disk, self._spent = disk, False

    async def read(self, read: Callable[[], T]) -> T:
        """Like `loaded`. Raises `Unreadable`."""
        until = trio.current_time() + PATIENCE_S
        while True:
            try:
                return await loaded(self._disk, read)
            except Unreadable:
                self._spent |= trio.current_time() >= until
                if self._spent:
                    raise
            await trio.sleep(AGAIN_S)
