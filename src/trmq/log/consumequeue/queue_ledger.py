"""`trmq/queue-ledger`: which queues and key index files exist, and where each queue ends, as of the last checkpoint.

With it, a start notices vanished files and lost ends also after a kill. Each checkpoint appends the rows that have changed, so its cost
does not depend on the number of idle queues.

    frames of: size 4 | crc 4 | `_Frame` as MessagePack                       big-endian

The ledger is valid only if its last intact frame belongs to the run that saved the checkpoint, and reaches that checkpoint. So it is
invalid after Apache or an earlier release ran, and after damage. An invalid ledger proves nothing, and begins again without rows.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress

import msgspec

from trmq.errors import DiskFull, Unreadable
from trmq.host import Disk
from trmq.log.base.index_files import ToSync

LEDGER_PATH = "trmq/queue-ledger"
ROWS_A_STEP = 500
SPARE_ROWS = 2_000
"""The file is written anew when it has twice as many rows as there are queues, and this many more. A frame counts as a row."""
_HEAD = struct.Struct(">II")
_INCOMPLETE = -1
Key = tuple[str, int]
IndexSpans = dict[str, tuple[int, int]]
"""For each file of the key index, by path: the log offsets of its first and its last record."""


class QueueRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The durable units of one queue: [`first`, `end`), when the log began at `min_phy`."""

    first: int
    end: int
    min_phy: int
    end_phy: int | None = None
    """The end of the last unit's record. None if the row comes from `queue_ends`."""
    begin_phy: int = 0
    """Earlier records with this topic and queue id belong to a deleted topic."""
    last_crc: int | None = None
    """The CRC of the last block, if that is partial: see `unit_checks`."""


class _Frame(msgspec.Struct, array_like=True):
    incarnation: int
    mark: int
    """With this frame, the rows are complete for a checkpoint up to this log offset."""
    rows: list[tuple[str, int, QueueRow | None]]
    """None removes a row."""
    index_files: IndexSpans


class QueueLedger:
    """The rows of one store. Nothing is written unless `load` has found a valid file, or `begin` was called."""

    def __init__(self, disk: Disk) -> None:
        self.rows: dict[Key, QueueRow] = {}
        self.index_files: IndexSpans = {}
        self._disk = disk
        self._incarnation: int | None = None
        self._mark = _INCOMPLETE
        self._size = 0
        """The bytes of the file's valid frames. 0 if there is no file."""
        self._written_rows = 0
        self._unproven: list[Key] = []

    def load(self, incarnation: int, durable: int, min_phy: int) -> None:
        """Read the file, for a checkpoint of this `incarnation` whose queues are durable below log offset `durable`."""
        rows: dict[Key, QueueRow | None] = {}
        last = None
        for last in self._read_frames():
            rows.update(((topic, queue_id), row) for topic, queue_id, row in last.rows)
            self._written_rows += 1 + len(last.rows)
        # A start that crashed may have written its first frame, and no checkpoint.
        if last is None or last.incarnation not in (incarnation, incarnation + 1) or last.mark < durable:
            self._size = self._written_rows = 0
            return
        self._incarnation = last.incarnation
        self._mark = durable
        self.index_files = last.index_files
        limit = max(durable, min_phy)
        for key, row in rows.items():
            # A truncation has lowered the checkpoint since, or the crash came between the frame and its checkpoint.
            if row is not None and (row.end_phy or 0) > limit:
                self._unproven.append(key)
            elif row is not None:
                self.rows[key] = row

    def _read_frames(self) -> Iterator[_Frame]:
        content = b""
        with suppress(Unreadable):
            content = self._disk.head(LEDGER_PATH, self._disk.size_of(LEDGER_PATH)) if self._disk.exists(LEDGER_PATH) else b""
        while self._size + _HEAD.size < len(content):
            size, crc = _HEAD.unpack_from(content, self._size)
            body = content[self._size + _HEAD.size : self._size + _HEAD.size + size]
            if not size or zlib.crc32(body) != crc:
                return
            self._size += _HEAD.size + size
            yield msgspec.msgpack.decode(body, type=_Frame)

    def begin(self, incarnation: int) -> None:
        """Continue the file for a new run of the store, before that run's first checkpoint. `sync` must follow."""
        self._incarnation = incarnation
        if self._size:
            self._append([(*key, None) for key in self._unproven])
        elif self._disk.exists(LEDGER_PATH):
            self._disk.remove(LEDGER_PATH)

    def drop(self, keys: Iterable[Key]) -> None:
        """Remove rows. Call this before the queues' files are removed, or a start after a kill takes them for lost."""
        dropped = [key for key in keys if self.rows.pop(key, None) is not None]
        if dropped and self._size:
            self._append([(*key, None) for key in dropped])

    def raise_first(self, key: Key, first: int, min_phy: int) -> None:
        """Let a row begin at queue offset `first`. Call this before an expired file is removed, for the same reason."""
        if (row := self.rows.get(key)) is not None and row.first < min(first, row.end):
            row = self.rows[key] = msgspec.structs.replace(row, first=min(first, row.end), min_phy=min_phy)
            if self._size:
                self._append([(*key, row)])

    def save(self, changed: list[Key], mark: int, index_files: IndexSpans) -> Iterator[ToSync]:
        """Make the rows of `changed` durable in steps, before a checkpoint at log offset `mark`."""
        if self._incarnation is None or not (self._size or self.rows or index_files):
            return
        if self._size and not changed and (mark, index_files) == (self._mark, self.index_files):
            return
        # The file may have been damaged while the broker ran. Only its size is cheap to check.
        if not self._has_size() or self._written_rows > 2 * len(self.rows) + SPARE_ROWS:
            self._size = self._written_rows = 0
            self._mark = _INCOMPLETE
            changed = list(self.rows)
        is_new = not self._size
        for at in range(0, max(1, len(changed)), ROWS_A_STEP):
            if at:
                yield ToSync([], [])
                if not self._size:  # a `drop` has found the disk full
                    return
            if at + ROWS_A_STEP >= len(changed):
                self._mark = mark
                self.index_files = index_files
            if not self._append([(*key, self.rows.get(key)) for key in changed[at : at + ROWS_A_STEP]]):
                return
        yield from self.sync(with_name=is_new)

    def sync(self, *, with_name: bool) -> Iterator[ToSync]:
        """Have the caller sync the file, if there is one."""
        if self._size:
            with suppress(DiskFull), closing(self._disk.open(LEDGER_PATH)) as file:
                yield ToSync([file], ["trmq"] if with_name else [])

    def _has_size(self) -> bool:
        return bool(self._size) and self._disk.exists(LEDGER_PATH) and self._disk.size_of(LEDGER_PATH) == self._size

    def _append(self, rows: list[tuple[str, int, QueueRow | None]]) -> bool:
        """Write one frame, and return whether that succeeded. On a full disk the file is removed, because it would be out of date."""
        assert self._incarnation is not None
        body = msgspec.msgpack.encode(_Frame(self._incarnation, self._mark, rows, self.index_files))
        frame = _HEAD.pack(len(body), zlib.crc32(body)) + body
        try:
            with closing(self._disk.open(LEDGER_PATH)) as file:
                if file.size > self._size:
                    file.truncate(self._size)
                file.write_at(self._size, frame)
        except DiskFull:
            self._disk.remove(LEDGER_PATH)
            self._size = 0
            return False
        self._size += len(frame)
        self._written_rows += 1 + len(rows)
        return True
