"""Decides when the consumer offsets are written: at a fixed interval, and soon after a group's first offset of a queue."""

from __future__ import annotations

from collections.abc import Callable

import trio

from trmq.runtime.signals import Signal

from .metadata import Metadata
from .offsets import PATH, OffsetTable

# How long a first offset waits for others to be written with it. A large table is written less often.
PAUSE_S = 0.01
PAUSE_PER_KEY_S = 0.00002


class OffsetWriter:
    def __init__(self, offsets: OffsetTable, metadata: Metadata, interval_s: Callable[[], float]) -> None:
        self._offsets = offsets
        self._metadata = metadata
        self._interval_s = interval_s
        self._due = Signal()

    def soon(self) -> None:
        self._due.set()

    async def run(self) -> None:
        regular_at = trio.current_time()
        while True:
            if trio.current_time() >= regular_at:
                regular_at = trio.current_time() + self._interval_s()
            with trio.move_on_at(regular_at):
                await self._due.wait()
                await trio.sleep(PAUSE_S + len(self._offsets.table) * PAUSE_PER_KEY_S)
            self._due.clear()
            if self._offsets.supplement.is_due():
                self._metadata.mark(PATH)
