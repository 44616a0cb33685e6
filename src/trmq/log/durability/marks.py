"""Decides which offsets the checkpoint may call durable. `checkpoint.py` has the file format.

A position in the log passes three stages: its records are flushed, then they are dispatched, then their indexes are written back. Recovery
starts at the last position that has passed all three.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from trmq.log.durability.checkpoint import ApacheMarks, Checkpoints, Marks
from trmq.log.store import Store

REACH_BYTES = 256 << 20
"""The checkpoint allows writes up to this far beyond the log's end. Recovery searches that range for stale bytes. The store refuses puts
that would pass it."""
Position = tuple[int, int]
"""A log offset, and the position in the segment's checksum file at which the groups from that offset on begin."""


class MarkKeeper:
    """Tracks the marks of one open store, and saves them. `saving` lets only one save run at a time."""

    def __init__(self, store: Store, checkpoints: Checkpoints, saving: AbstractAsyncContextManager[object]) -> None:
        self.checkpoints = checkpoints
        self.incarnation = 1 if checkpoints.marks is None else checkpoints.marks.incarnation + 1
        self.margin = REACH_BYTES // 2
        """A log that is this close to its write limit needs a `save`."""
        self._store = store
        self._saving = saving
        # For each of the three stages, a position that has passed it.
        self._flushed = self._dispatched = self.indexed = self.position()

    def position(self) -> Position:
        """Return the end of the log and of its checksums."""
        log = self._store.log
        end = log.max_phy
        segment = log.segment_at(end)
        if segment is None or log.checksums is None or log.checksums.base != segment.base:
            return end, 0
        return end, log.checksums.position

    def note_flushed(self, position: Position) -> None:
        """Note that the log is flushed up to `position`.

        Dispatch may wait for slaves, and so stay behind the flush all the time. It would never reach a position that each flush replaces.
        So a flushed position is kept until dispatch has reached it.
        """
        if self._store.confirm >= self._flushed[0]:
            self._dispatched = self._flushed
            self._flushed = position

    def write_back_target(self) -> Position:
        """The last position that is both flushed and dispatched."""
        store = self._store
        if not store.behind:  # dispatch went on since the flush
            self._flushed = self.position()
        if store.confirm >= self._flushed[0]:
            self._dispatched = self._flushed
        return self._dispatched

    def lower(self, end: Position) -> None:
        """Lower the marks before a truncation, after which the log and its checksum file end at `end`."""
        offset, position = min(self.indexed, end)
        if self._store.log.segment_at(offset) is self._store.log.segment_at(end[0]):
            position = min(position, end[1])  # a damaged checksum file is truncated at the damage
        self._flushed = self._dispatched = self.indexed = offset, position

    def note(self) -> None:
        """Write the marks without a sync."""
        self.checkpoints.note(self._current(self._store.log.write_limit))

    async def save(self, apache: ApacheMarks | None = None, *, clean: bool = False, synced: int = 0) -> None:
        """Make the marks durable, then raise the log's write limit. `synced` may be ahead of `flushed`. Raises `DiskFull`, `DiskFailed`."""
        async with self._saving:
            log = self._store.log
            write_limit = max(log.max_phy, log.next_phy) + REACH_BYTES
            await self.checkpoints.save(self._current(write_limit, clean=clean, synced=synced), apache or self.checkpoints.apache)
            log.write_limit = write_limit

    async def save_indexed(self, position: Position, *, clean: bool = False) -> None:
        """Record in both checkpoints that the indexes are durable below `position`."""
        self.indexed = position
        old = self.checkpoints.apache
        ms = self._store.stored_before_ms(position[0])
        await self.save(ApacheMarks(ms, ms, ms, old.master_flushed, old.confirm) if ms else old, clean=clean)

    def _current(self, write_limit: int, *, clean: bool = False, synced: int = 0) -> Marks:
        store = self._store
        checkpoints = self.checkpoints
        crc = checkpoints.apache.crc
        return Marks(
            clean=clean,
            incarnation=self.incarnation,
            segment_size=store.config.segment_size,
            flushed=max(store.flushed, synced),
            queues=self.indexed[0],
            index=self.indexed[0],
            checksum_position=self.indexed[1],
            last_store_ms=store.last_store_ms,
            write_limit=write_limit,
            has_queues=bool(len(store.indexes)),
            has_index=store.index is not None and bool(store.index.paths),
            apache_old=crc,
            apache_new=crc,  # `Checkpoints.save` sets both, and `Checkpoints.note` writes nothing during a save
        )
