"""`ChangeReader`: a broker applies the changes in its log (`changes`) to its tables.

A slave does so as they arrive, and a new master for the rest of its log.

**The tables have every change below `position`.** A truncation lowers it. The tables may then keep a change that got no answer, until the
snapshot of the next link.

**No record replaces a newer snapshot** (`copied_below`). A slave that catches up reads old records, and the later ones that correct them
may never come: the master dies, or it is Apache's and writes none.

`trmq/tables-position` has a position for the tables on the disk, and a start goes on from there. A store that ran without a group, or under
Apache's broker, may have newer tables than its log. It goes on at the log's end. Upholds P-EL-12 and P-META-1.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from functools import partial

import msgspec
import trio

from trmq.broker.base.queue_unit import QueueUnit, unit_at
from trmq.broker.base.reading_rule import member_record, must_read
from trmq.broker.base.turns import finished
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offset_keys import of_any
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.table import Table, Tables
from trmq.common.file_seal import SEAL_SIZE, sealed
from trmq.errors import DiskFull, RemoteProtocolError
from trmq.host import Disk
from trmq.log import Store
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.runtime.durable_file import read_file, remove_file, sync_name
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal

from .changes import Change, ChangeDecoder, Deletion

logger = logging.getLogger("trmq.replica")

PATH = "trmq/tables-position"
SAVE_S = 10.0
"""The delay before a new position is saved. So a start applies the changes of about this time again."""
LARGE_TABLE_S = 50.0
"""A position waits this much longer if a large offset table must be written whole for it (`offset_changes`)."""
Forget = Callable[[Mapping[str, int]], Awaitable[object]]
"""Deletes topics and groups at the given log offsets."""


class ChangeReader:
    """Applies the change records of `topic` to the tables, and saves how far it has come.

    It lives as long as the store is open. `from_apache` says that Apache's broker has used the store last.
    """

    def __init__(
        self,
        topic: str,
        store: Store,
        tables: Tables,
        offsets: OffsetTable,
        deleted: DeletedTopics,
        metadata: Metadata,
        *,
        from_apache: bool,
    ) -> None:
        self.topic = topic
        self._store = store
        self._tables = tables
        self._offsets = offsets
        self._deleted = deleted
        self._metadata = metadata
        self._decoder = ChangeDecoder(tables.by_kind)
        self.applied_end = 0
        """The end of the last record that was applied."""
        self.copied_below: dict[str, int] = {}
        """The path of a table -> the log offset below which its last snapshot has each change."""
        self._saved = None if from_apache else _load(store.disk)
        self.position = store.max_phy if self._saved is None else self._saved
        self._saving = 0
        """The most that `save` may write. A truncation lowers it."""
        self._moved = Signal()
        self._writing = trio.Lock()

    def move_to(self, end: int) -> None:
        """Note that the tables have every change below `end`, and have `run` save that position."""
        assert end <= self._store.max_phy
        self.position = end
        self._moved.set()

    def end_copies_with_log(self) -> None:
        """Lower `copied_below` to the log's end.

        Call this before another master may continue the log, because no snapshot covers that master's records.
        """
        self.copied_below = {path: min(below, self._store.max_phy) for path, below in self.copied_below.items()}

    async def fit_to_log(self) -> None:
        """Lower the position to the log's end, durably.

        Call this between two rounds, or the next records would be skipped. Raises `DiskFull` and `DiskFailed`.
        """
        end = self._store.max_phy
        self.position = min(self.position, end)
        self.applied_end = min(self.applied_end, end)
        self._saving = min(self._saving, end)
        async with self._writing:
            if self._saved is None or self._saved > end:
                await self._lower(self.position if self._saved is None else end)

    async def _lower(self, position: int) -> None:
        """Save a lower position.

        On a full disk the file is overwritten in place. That needs no room, and one sector is written whole or not at all.
        """
        disk = self._store.disk
        try:
            await self._write(position)
        except DiskFull:
            if not disk.exists(PATH):
                raise
            with closing(disk.open(PATH)) as file:
                file.write_at(0, _text_of_size(position, file.size))
                await file.sync()
            await sync_name(disk, PATH)
            self._saved = position

    # --- applying

    async def apply(self, end: int, forget: Forget, *, only_deletions: bool = False) -> None:
        """Apply the dispatched records below `end`. Raises `CorruptRecord` or one of `UNUSABLE`: the broker then stops."""
        store = self._store
        pace = Pace()
        if (queue := await must_read(store.disk, partial(store.queue, self.topic, 0))) is None:
            return

        def next_unit() -> QueueUnit | None:
            at = max(offset, queue.min_offset)
            return unit_at(queue, at) if at < queue.max_offset else None

        offset = await must_read(store.disk, partial(queue.find, self.position))
        while (unit := await must_read(store.disk, next_unit)) is not None and unit.phy < end:
            changes = _changes(self._decoder, await must_read(store.disk, partial(member_record, store, unit)), unit.phy)
            try:
                await self._apply_all(changes, unit.phy, forget, only_deletions)
            except DiskFull:  # a deletion needs room or a descriptor, and no event reports these
                await trio.sleep(SPACE_RETRY_S)
                continue
            self.applied_end = unit.phy + unit.size
            offset = unit.offset + 1
            self.move_to(self.applied_end)
            if pace.due():
                await trio.lowlevel.checkpoint()

    async def _apply_all(self, changes: list[Change], phy: int, forget: Forget, only_deletions: bool) -> None:
        """Apply the changes of the record at `phy`: first its deletions, then the changes that no newer snapshot has replaced."""

        def is_news(table: Table) -> bool:
            return not only_deletions and phy >= self.copied_below.get(table.path, 0)

        if deleted := {change.name: change.end for change in changes if isinstance(change, Deletion)}:  # they come first in their record
            await forget(deleted)
            # A deletion that was known already changes nothing there. But older records may have brought some of its offsets back.
            if is_news(self._offsets):
                remove_offsets = await finished(self._offsets.removal(of_any(deleted)))
                remove_offsets()
        for change in changes:
            if isinstance(change, Deletion) or not is_news(table := self._tables.by_kind[type(change)]):
                continue
            # A lagging slave has learnt of a deletion from a snapshot, and has confirmed it. Its log may never get that far.
            if table is self._offsets and self._deleted.covers_offsets(change.name, phy):
                continue
            with suppress(RemoteProtocolError):
                change.apply(table)

    # --- the file

    async def run(self) -> None:
        """Save the position some time after it has moved. Never returns."""
        while True:
            await self._moved.wait()
            await trio.sleep(SAVE_S)
            if self._offsets.supplement.has_jumps:
                await trio.sleep(LARGE_TABLE_S)
            await self.save()

    async def save(self) -> None:
        """Write the tables, and then their position. On a full disk the old position stays, which is still right."""
        position = self._saving = self.position
        if position == self._saved:
            return
        with suppress(DiskFull):
            self._tables.mark_unsaved()
            await self._metadata.write()
            async with self._writing:
                await self._write(min(position, self._saving))

    async def _write(self, position: int) -> None:
        await self._metadata.inventory.replace(PATH, sealed(b"%d" % position))
        self._saved = position

    async def write_again(self) -> None:
        """Replace a damaged file. Raises `DiskFull`."""
        async with self._writing:
            await self._write(self._saved or 0)


def _text_of_size(position: int, size: int) -> bytes:
    """A text with this position that fills a file of `size` bytes. The file of an earlier release has no room for a seal."""
    digits = b"%d" % position
    return sealed(digits.rjust(size - SEAL_SIZE)) if size >= len(digits) + SEAL_SIZE else (digits + b"\n").rjust(size)


async def forget_position(disk: Disk) -> None:
    """Remove the file from a store whose tables will change without records."""
    await remove_file(disk, PATH)


def _load(disk: Disk) -> int | None:
    """Read the saved position. None if there is no file. A damaged file counts as position 0."""
    try:
        text = read_file(disk, PATH)
        return None if text is None else max(0, int(text))
    except ValueError:
        return 0


def _changes(decoder: ChangeDecoder, body: bytes | None, phy: int) -> list[Change]:
    """Decode the changes in a record's body. A body of an unknown form is logged, and has none."""
    try:
        return [] if body is None else decoder.decode(body)
    except msgspec.DecodeError as error:
        logger.error(
            "the changes of topics, groups or offsets at log offset %d cannot be decoded by this release, so this broker skips them, and "
            "may lack these changes: %s",
            phy,
            error,
        )
        return []
