"""Decides when the consumer offsets are written: at a fixed interval, and soon after a group's first offset of a queue."""

from __future__ import annotations

from collections.abc import Callable

import trio

from trmq.config import BrokerConfig
from trmq.runtime.signals import Signal

from .metadata import Metadata
from .offsets import PATH, OffsetTable

# How long a first offset waits for others to be written with it. A large table is written less often.
PAUSE_S = 0.01
PAUSE_PER_KEY_S = 0.00002


class OffsetWriter:
    """Marks the table of offsets for writing. The table sets `due` when it must be written soon."""

    def __init__(self, offsets: OffsetTable, metadata: Metadata, config: Callable[[], BrokerConfig], due: Signal) -> None:
        self._offsets = offsets
        self._metadata = metadata
        self._config = config
        self._due = due

    async def run(self) -> None:
        """Mark the offsets for writing if they need it: every flushConsumerOffsetInterval, and soon after `due`. Never returns."""
        regular_at = trio.current_time()
        while True:
            if trio.current_time() >= regular_at:
                regular_at = trio.current_time() + self._config().flush_consumer_offset_interval / 1000
            with trio.move_on_at(regular_at):
                await self._due.wait()
                await trio.sleep(PAUSE_S + len(self._offsets.table) * PAUSE_PER_KEY_S)
            self._due.clear()
            if self._offsets.supplement.is_due():
                self._metadata.mark(PATH)
