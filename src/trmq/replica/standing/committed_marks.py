"""`CommittedMarks`: a recent record of this log that is known to be committed. A forced switch loses only messages that came after it.

The log's last record cannot give that limit. A deposed master may have written it, while its successor acknowledged other messages.

A restarted broker knows of no commit until it finds a master, and before a forced switch there is no master. So `trmq/committed.json`
names one committed record. The file may be old or missing: the operator is then told an earlier time, or none.

    {"epoch": 3, "phy": 8192}
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress

import msgspec
import trio

from trmq.common.file_seal import sealed
from trmq.errors import DiskFull, Unreadable
from trmq.log import Store, StoreService
from trmq.log.base.inventory import Inventory
from trmq.runtime.durable_file import read_file
from trmq.runtime.signals import Signal

PATH = "trmq/committed.json"

MARK_S = 0.25
"""The pause between two marks, while the log grows."""
SAVE_S = 10.0
"""The pause between two saves of the file, while the log grows."""

MARKS_MAX = 64


class Mark(msgspec.Struct, frozen=True):
    """Names a record by its log offset and its epoch. After a truncation, a record of another epoch may have the same offset."""

    epoch: int
    phy: int


class CommittedMarks:
    """Samples the records that the log gets, and saves the newest sample that is committed.

    It lives as long as the store is open. `committed` gives the end of the committed log, as far as this broker knows it.
    """

    def __init__(
        self, store: Store, epoch_at: Callable[[int], int], committed: Callable[[], int], inventory: Inventory | None = None
    ) -> None:
        self._inventory = inventory or Inventory(store.disk)
        self._inventory.rewriters[PATH] = self._write_again
        self._store = store
        self._epoch_at = epoch_at
        self._committed = committed
        self._recent: deque[Mark] = deque(maxlen=MARKS_MAX)
        """The latest marks, oldest first. Their records may not be committed yet."""
        self._marked = Signal()
        self._saved: Mark | None = None
        with suppress(ValueError, Unreadable):
            self._saved = msgspec.json.decode(read_file(store.disk, PATH) or b"", type=Mark)

    def newest(self) -> Mark | None:
        """The newest mark whose record is committed and still in the log, or None. The saved mark is tried last."""
        committed = self._committed()
        store = self._store
        for mark in (*(mark for mark in reversed(self._recent) if mark.phy < committed), self._saved):
            if mark is not None and store.min_phy <= mark.phy < store.max_phy and self._epoch_at(mark.phy) == mark.epoch:
                return mark
        return None

    def start(self, nursery: trio.Nursery, service: StoreService) -> None:
        """Watch the log for one round."""
        nursery.start_soon(self._keep_marking, service)
        nursery.start_soon(self._keep_saving, service)

    async def _keep_marking(self, service: StoreService) -> None:
        """Add a mark whenever the log has grown, at most one in `MARK_S`."""
        log = self._store.log
        end = log.max_phy
        while True:
            await service.written.reach(end + 1)
            last = log.max_phy - 1
            # A record begins at the log's former end. If the log has reached a new segment since, the mark takes that segment's first
            # record.
            phy = max(end, last - last % log.segment_size)
            end = log.max_phy
            if end % log.segment_size:  # otherwise a slave may have got only the filler of a segment
                self._recent.append(Mark(self._epoch_at(phy), phy))
                self._marked.set()
            await trio.sleep(MARK_S)

    async def _keep_saving(self, service: StoreService) -> None:
        """Save the newest committed mark, at most once in `SAVE_S`, and only after the flush has reached its record."""
        while True:
            await self._marked.wait()
            await trio.sleep(SAVE_S)
            if (mark := self.newest()) is not None and mark != self._saved:
                await service.flushed.reach(mark.phy + 1)
                with suppress(DiskFull):
                    await self._write(mark)
                    self._saved = mark

    async def _write(self, mark: Mark) -> None:
        await self._inventory.replace(PATH, sealed(msgspec.json.encode(mark)))

    async def _write_again(self) -> None:
        """Replace a damaged file. Without a saved mark, it gets one that names no record."""
        await self._write(self._saved or Mark(0, -1))
