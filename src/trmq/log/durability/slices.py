"""Runs recovery in slices, because a scan can take hours and the indexes may not fit into memory.

Other tasks run after each slice, so a start can be cancelled. The indexes are written back from time to time, so neither memory nor open
files grow with the log. Before that, the marks of the rebuilt indexes are lowered. After a cancellation or a crash, the next start then
repeats the rebuild.

In a store that Apache left, the queues' ends tell how far they are complete. So its queues are written only at the very end.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Any, TypeAlias, TypeVar

from msgspec.structs import replace

from trmq.errors import DiskFull
from trmq.log.base.index_files import ToSync
from trmq.log.commitlog.parse import Scanned
from trmq.log.commitlog.scan import ScannedRun
from trmq.log.consumequeue.queue_table import QueueIndexSet
from trmq.log.durability.checkpoint import Checkpoints, Marks
from trmq.log.index.key_index import KeyIndex

SLICE_RECORDS = 500
SLICE_BYTES = 8 << 20
GATHER_RECORDS = 100_000
"""Records between two write-backs while queues are rebuilt from the log's start."""
GATHER_RECORDS_MAX = 1_000_000
"""Records between two write-backs at any other start. A running broker may leave as many (`StoreConfig.write_back_bytes_max`)."""
Step: TypeAlias = ToSync | Marks | None
"""Files and folders to sync, marks to save, or a pause."""
S = TypeVar("S", bound=Scanned | ScannedRun)


def _records(found: Scanned | ScannedRun) -> int:
    return found.records if isinstance(found, ScannedRun) else 1


class Slices:
    """The base class of `Recovery`, with its work between two slices. The driver finishes each `Step` before it takes the next."""

    checkpoints: Checkpoints
    marks: Marks
    foreign: bool
    """Whether the store has no valid marks: they are missing, or Apache's broker has run on it since."""
    indexes: QueueIndexSet
    index: KeyIndex | None
    gathers = True
    """Keep all index data in memory until the end, without write-backs."""
    void: Marks | None = None
    """Lowered marks, to be saved before indexes that the old marks call durable are written again."""
    read_to = 0
    """The log offset of the last record that was scanned."""
    _voided = False
    """Whether `void` was given to the driver to be saved."""
    _gathered = 0
    """The number of records that were scanned since the last write-back."""

    def rebuilds(self, index_from: int) -> None:
        """Note that durable queues will be rebuilt, and the key index from `index_from` on."""
        self.void = self.void or replace(self.marks, queues=0, index=min(self.marks.index, index_from))

    @staticmethod
    def sliced(scan: Iterable[S]) -> Iterator[list[S]]:
        """Split the records of `scan` into slices of about `SLICE_RECORDS` records or `SLICE_BYTES` bytes, whichever comes first."""
        part: list[S] = []
        end = count = 0
        for record in scan:
            part.append(record)
            count += _records(record)
            if count >= SLICE_RECORDS or record.phy >= end:
                yield part
                part = []
                end = record.phy + SLICE_BYTES
                count = 0
        if part:
            yield part

    def between(self, records: Sequence[Scanned | ScannedRun]) -> Generator[Step, None, None]:
        """Yield the steps that follow a slice: a pause, and a write-back of the indexes if enough records have gathered."""
        self._gathered += sum(map(_records, records))
        self.read_to = records[-1].phy
        yield None
        if not self.gathers and self._gathered >= (GATHER_RECORDS_MAX if self.void is None else GATHER_RECORDS):
            try:
                yield from self._write_back()
            except DiskFull:
                self.gathers = True  # a store on a full disk must still be readable

    def save_void(self) -> Generator[Step, None, None]:
        """Save the lowered marks. Call this before changing data that the old marks call durable."""
        if self.void is not None and not self._voided and not self.foreign:
            self._voided = True
            yield self.void

    def _write_back(self) -> Generator[Step, None, None]:
        yield from self.save_void()
        self._gathered = 0
        yield from self.indexes.write_back(self.marks.flushed)
        if self.index is not None:
            yield from self.index.write_back()

    def give_up(self) -> None:
        """Close all files of a recovery that has failed or was cancelled. Some parts may not exist yet."""
        for name in ("log", "indexes", "index", "checkpoints"):
            part: Any = getattr(self, name, None)
            if part is not None:
                part.close()
