"""The consume queue of one (topic, queue id): where in the log the message with a given queue offset is.

Unit (20 bytes, big-endian): commitLogOffset 8 | size 4 | tagsCode 8. Unit *i* of the queue is at byte `i * 20`; a file holds
`units_per_file` of them, always has its full size (sparse), and is named by its first byte, 20 digits.

In this file, the *tail* is the newest units of the queue, which are only in memory. A *write-back* moves them to the files. A *stale* unit
is one that a truncation or a crash has left in a file, behind the queue's end.

Rules
- An append changes memory only. `write_back` writes the tail and returns the files to sync. All units below the last proven point are
  durable. Recovery drops the later units and appends them again, so a torn unit is never kept.
- The unit number always equals the queue offset. Apache appends after a gap and so shifts the queue (ref:store#S7). Here a gap is an error,
  and the queue must be rebuilt from the log.
- No read returns a unit that a CRC or its record has not confirmed (`unit_checks`, `queue_repair`).
- Stale units never come back: a file is truncated at the queue's end before the first new unit is written there.
- The log may still hold old records of a topic that was deleted and created again. A record that is older than the unit with its queue
  offset belongs to the deleted topic and is skipped. A new record with queue offset 0 restarts the queue.

Source: ref:store#2; `ConsumeQueue`. Upholds P-CQ-1, P-CQ-2, P-CQ-3, P-CQ-7.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import Protocol

from trmq.errors import StoreMismatch, Unreadable
from trmq.host import Buffer, Disk, File
from trmq.log.base.dispatch import INNER_TAGS
from trmq.log.base.index_files import CHUNK_UNITS, UNIT, UNIT_SIZE, CorruptIndex, FileCache, UnitCounter, first_true, valid_prefix
from trmq.log.carried.queue import CarriedQueue
from trmq.log.consumequeue.queue_ledger import Key, QueueRow
from trmq.log.consumequeue.unit_checks import BLOCK_BYTES, BLOCK_UNITS, UnitChecks

UNITS_PER_FILE = 300_000
DUMMY = UNIT.pack(0, 0x7FFFFFFF, 0)
"""Fills the first file of a queue that does not start at 0, up to its first unit. Never a message."""
_SCAN_FILES = 16  # one write-back never spans this many files, so earlier files have no hole (Apache: 3)
_pack = UNIT.pack


class LostUnit(Unreadable):
    """A unit in the middle of a queue reads as zeros, and the log has no record for it. Without this error it would look expired."""

    def __init__(self, folder: str, offset: int) -> None:
        super().__init__(f"queue {folder}: its file contains zeros in place of entry {offset}; run `trmq store check`")


class Keeper(Protocol):
    """What a queue needs from the table of all queues."""

    def sound_units(self, queue: QueueIndex, block: int, end: int) -> bytes:
        """Return the units [block, end) of one block, which no CRC has confirmed."""
        ...

    def on_cut(self, queue: QueueIndex, end: int) -> None:
        """Called before the units from queue offset `end` on are dropped from the queue's files."""
        ...

    def on_expiry(self, queue: QueueIndex) -> None:
        """Called before a file below `stored_from` is removed."""
        ...


class QueueIndex:
    """One consume queue: its older units are in files, and its newest in memory. Call `recover` first to read the files.

    `min_offset` is the first message that consumers get, and `max_offset` the next one to be appended. The units begin at `stored_from`.
    That is below `min_offset` if the records below log offset `hidden_below` are hidden from consumers. Their units stay, because a
    truncation may need them again. These offsets decrease only in `truncate` and when the topic is created again.

    Messages that were carried forward from deleted log files come before the units. Only then `min_offset` is below `stored_from`.

    `end_phy` is the log offset at which the last indexed record ends (exclusive). No unit points below `corrected_phy`. `on_dirty` is
    called when the queue needs a write-back.

    Every operation depends on the border between the units in files and the units in memory, which is `_base`.
    """

    def __init__(
        self,
        disk: Disk,
        folder: str,
        units_per_file: int = UNITS_PER_FILE,
        *,
        files: FileCache | None = None,
        on_dirty: Callable[[QueueIndex], None] = lambda _queue: None,
        key: Key = ("", 0),
    ) -> None:
        self.folder = folder
        self.key = key
        self.checks = UnitChecks(disk, folder, units_per_file)
        self.keeper: Keeper | None = None
        """Set once the queue is open. Until then, reads are not checked."""
        self.carried: CarriedQueue | None = None
        """Change it with `show_carried`."""
        self.begin_phy = 0
        """The log offset of unit 0, or 0 if it is unknown."""
        self.changes = 0
        """Grows when units leave the files."""
        self.stored_from = self.min_offset = self.max_offset = 0
        self.end_phy = self.corrected_phy = self.hidden_below = 0
        self.new_folders: set[str] = set()
        """Folders in which a name was created or removed. The caller takes them and syncs them after the files."""
        self._disk = disk
        self._files = FileCache(disk) if files is None else files
        self._on_dirty = on_dirty
        self._per_file = units_per_file
        self._file_size = units_per_file * UNIT_SIZE
        self._starts: list[int] = []  # first units of the files that exist, ascending
        self._base = 0  # the units below this queue offset are in files
        self._tried_end = 0  # a failed write-back may have put units [_base, _tried_end) into files, too
        self._tail = bytearray()  # units [_base, max_offset); the kernel reads them too
        self._before_tail = -1, 0  # `max_offset` and `end_phy` when the tail began: a truncation of the tail needs no file
        self._fill_from: int | None = None  # dummies go into [_fill_from, _base)
        self._fill_alone = False  # dummies are written although no unit follows yet
        self._rest_unknown = False  # the file may hold stale units from _base on
        self._cut_due = False  # truncate the file even if no unit follows
        self._unlisted = False  # there may be other files than those in _starts
        self._unsynced: dict[str, File] = {}  # by path: the changed files that `write_back` has not yet returned

    # --- append

    def append(self, queue_offset: int, phy: int, size: int, tags: int) -> bool:
        """Add the unit of the record of `size` bytes at log offset `phy`.

        Returns True if the queue has the unit afterwards, and False if the record belongs to a deleted topic of the same name. An inner
        batch (one record with several messages) repeats its unit. Raises `CorruptIndex` for a gap or a contradiction.
        """
        # The record does not continue the queue. It may be dispatched a second time, or its topic may have been deleted and created again.
        # A record that begins before `end_phy` continues the queue in one case: it is the last record, an inner batch with one more unit.
        if queue_offset != self.max_offset or (phy < self.end_phy and (tags != INNER_TAGS or phy + size != self.end_phy)):
            built = self._built(queue_offset, phy)
            if built is not None:
                return built
            self._restart(queue_offset)
        if not self._tail:
            self._before_tail = queue_offset, self.end_phy
            self._on_dirty(self)
        self._tail += _pack(phy, size, tags)
        self.max_offset = queue_offset + 1
        self.end_phy = phy + size
        if phy < self.hidden_below:  # a slave may learn of a purge before it has the records
            self.min_offset = self.max_offset
        return True

    def extend(self, queue_offset: int, phy: int, end: int, units: bytes) -> None:
        """Add the units of consecutive messages whose records lie in [phy, end) of the log, by the rules of `append`."""
        # The units ascend. So if the first one continues the queue and is not hidden by a purge, all can be added at once.
        if queue_offset != self.max_offset or phy < self.end_phy or phy < self.hidden_below:
            for number, (at, size, tags) in enumerate(UNIT.iter_unpack(units)):
                self.append(queue_offset + number, at, size, tags)
            return
        if not self._tail:
            self._before_tail = queue_offset, self.end_phy
            self._on_dirty(self)
        self._tail += units
        self.max_offset = queue_offset + len(units) // UNIT_SIZE
        self.end_phy = end

    def _built(self, queue_offset: int, phy: int) -> bool | None:
        """Decide what `append` does with a record that does not continue the queue.

        Returns True if the record is indexed already, False if it belongs to a deleted topic, and None if the queue must restart with it.
        Raises `CorruptIndex` for a gap or a contradiction.
        """
        behind = phy >= self.end_phy  # after all indexed records
        if behind and queue_offset == 0:
            return None  # deleted and created again
        if queue_offset >= self.max_offset:
            if not behind:
                return False  # the deleted topic's queue was longer than this one
            if self.stored_from == self.max_offset:
                return None  # nothing below is retained: a queue may start in the middle
            raise CorruptIndex(
                f"queue {self.folder}: entry {queue_offset} (log offset {phy}) would leave a gap after entry {self.max_offset - 1}"
            )
        # The queue begins after this record, so there is no unit to compare it with.
        if queue_offset < self.stored_from and not behind:
            return True
        there = self._phy(queue_offset) if queue_offset >= self.stored_from else -1
        # If the unit points to a later record, this record belongs to a deleted topic of the same name.
        if there >= phy:
            return there == phy
        raise CorruptIndex(
            f"queue {self.folder}: entry {queue_offset} points to log offset {there}, but the record with that queue offset is at {phy}"
        )

    def _restart(self, queue_offset: int) -> None:
        """Forget every unit and go on at `queue_offset`, with dummy units before it in its file as Apache writes them."""
        self._note_cut(0)
        start = queue_offset // self._per_file * self._per_file
        fill_from = self._base if self._fill_from is None else self._fill_from
        if queue_offset == 0 or start not in self._starts or not start <= fill_from <= queue_offset:
            self._remove_files(0)
            fill_from = start
            self._rest_unknown = False
        self._tail.clear()
        self._fill_from = fill_from if fill_from < queue_offset else None
        self._base = self.stored_from = self.min_offset = self.max_offset = queue_offset
        self.show_carried(self.carried)

    def replace_from(self, queue_offset: int, units: bytes) -> None:
        """Let the queue end with these units, in place of those from `queue_offset` on. It reads nothing."""
        phy = UNIT.unpack_from(units)[0]
        last_phy, size, _ = UNIT.unpack(units[-UNIT_SIZE:])
        if not queue_offset or not self.stored_from <= queue_offset <= self.max_offset:
            self._restart(queue_offset)
        elif queue_offset < self.max_offset:
            self._drop_from(queue_offset)
        self.end_phy = phy  # the former value may come from a damaged unit
        self.extend(queue_offset, phy, last_phy + size, units)

    # --- read

    def units(self, offset: int, count: int) -> Buffer:
        """The raw units [offset, offset + count), as far as they are carried or exist in [stored_from, max_offset). Damaged ones
        are repaired first. Use at once: the bytes may be a view of the file."""
        end = min(offset + count, self.max_offset)
        if offset < self.stored_from or offset >= end:
            return b"" if self.carried is None else self._carried_units(self.carried, offset, end)
        base = self._base
        if offset >= base:
            return bytes(self._tail[(offset - base) * UNIT_SIZE : (end - base) * UNIT_SIZE])
        per_file = self._per_file
        parts: list[Buffer] = []
        while offset < min(end, base):
            start = offset // per_file * per_file
            stop = min(end, base, start + per_file)
            part = self._from_file(start, offset, stop)
            if stop == end and not parts:
                return part
            parts.append(part)
            offset = stop
        if end > base:
            parts.append(self._tail[: (end - base) * UNIT_SIZE])
        return b"".join(parts)

    def _carried_units(self, carried: CarriedQueue, offset: int, end: int) -> bytes:
        """The units [offset, end), of which the first lies below `stored_from`."""
        border = min(end, self.stored_from)
        units = carried.units(offset, border)
        return units + bytes(self.units(border, end - border)) if units and border < end else units

    def _from_file(self, start: int, offset: int, stop: int) -> Buffer:
        """The units [offset, stop) of the file that begins at `start`. It reads whole blocks, and checks them."""
        keeper = self.keeper
        if keeper is None:
            return self._file(start).read_at((offset - start) * UNIT_SIZE, (stop - offset) * UNIT_SIZE)
        kept_block, kept = self.checks.last_sound
        kept_end = kept_block + BLOCK_UNITS
        if kept_block <= offset < kept_end:
            part = kept[(offset - kept_block) * UNIT_SIZE : (stop - kept_block) * UNIT_SIZE]
            return part if stop <= kept_end else part + self._from_file(start, kept_end, stop)
        first = offset - (offset - start) % BLOCK_UNITS
        count = min(stop + (start - stop) % BLOCK_UNITS, start + self._per_file, self._base) - first
        units = bytes(self._file(start).read_at((first - start) * UNIT_SIZE, count * UNIT_SIZE))
        if not self.checks.agree(first, units, count):
            units = b"".join([keeper.sound_units(self, block, min(block + BLOCK_UNITS, stop)) for block in range(first, stop, BLOCK_UNITS)])
        # A pull has read several units. Single ones are read for searches, which go on elsewhere.
        elif stop - offset > 1 and not count % BLOCK_UNITS:
            self.checks.last_sound = first + count - BLOCK_UNITS, units[-BLOCK_BYTES:]
        return units[(offset - first) * UNIT_SIZE : (stop - first) * UNIT_SIZE]

    def units_in_memory(self, offset: int, count: int) -> bytes:
        """Like `units`, but reads no file. The result is empty if the first unit is only in a file, or is hidden."""
        at = (offset - self._base) * UNIT_SIZE
        return bytes(self._tail[at : at + count * UNIT_SIZE]) if at >= 0 and offset >= self.min_offset else b""

    def unit(self, offset: int) -> tuple[int, int, int] | None:
        """(phy_offset, size, tags_code) of one unit, or None if `units` has none there. Raises `Unreadable`."""
        raw = self.units(offset, 1)
        if raw[8:12] == bytes(4):
            raise LostUnit(self.folder, offset)
        return UNIT.unpack(raw) if len(raw) == UNIT_SIZE else None

    def _phy(self, offset: int) -> int:
        """The log offset in the unit of queue offset `offset`."""
        return int.from_bytes(bytes(self.units(offset, 1))[:8], "big")

    # --- for checks and repairs

    @property
    def written_end(self) -> int:
        """The units below this queue offset are in files."""
        return self._base

    def file_start(self, offset: int) -> int:
        """The first unit of the file that has this one."""
        return offset - offset % self._per_file

    def path_of(self, start: int) -> str:
        return f"{self.folder}/{start * UNIT_SIZE:020d}"

    def unchecked(self, offset: int, count: int) -> bytes:
        """These units as they are stored. They lie in one file, or in the tail. Bytes that the file has lost read as zeros."""
        if offset >= self._base:
            return bytes(self._tail[(offset - self._base) * UNIT_SIZE : (offset + count - self._base) * UNIT_SIZE])
        within = offset % self._per_file
        return bytes(self._file(offset - within).read_at(within * UNIT_SIZE, count * UNIT_SIZE)).ljust(count * UNIT_SIZE, b"\0")

    def block(self, block: int) -> bytes:
        """The unchecked units of one block, as far as they are written."""
        return self.unchecked(block, min(self.checks.block_end(block), self._base) - block)

    def zeros_around(self, block: int) -> tuple[int, int]:
        """The queue offsets (first, end) of the adjacent blocks in one file that are all zeros, as this one is."""
        start = block - block % self._per_file
        end = min(start + self._per_file, self._base)
        units = self.unchecked(start, end - start)
        before = units[: (block - start) * UNIT_SIZE]
        after = units[len(before) :]
        rest = after.lstrip(b"\0")
        first = block - (len(before) - len(before.rstrip(b"\0"))) // BLOCK_BYTES * BLOCK_UNITS
        return first, block + (len(after) - len(rest)) // BLOCK_BYTES * BLOCK_UNITS if rest else end

    def overwrite(self, offset: int, units: Buffer) -> None:
        """Replace damaged units in one file. A truncated file gets its size again."""
        within = offset % self._per_file
        self._files.drop(self.path_of(offset - within))
        self._file(offset - within).write_at(within * UNIT_SIZE, units)

    def row(self, mark: int) -> QueueRow | None:
        """Describe the units in the files, for a checkpoint at log offset `mark`. None if the files lack a change below it."""
        base = self._base
        if self._fill_from is not None or self._cut_due:
            return None
        if self._tail and (self._before_tail[0] != base or UNIT.unpack_from(self._tail)[0] < mark):
            return None
        block = self.checks.block_of(base - 1)
        count, crc = self.checks.prefixes.get(block, (0, 0))
        end_phy = self._before_tail[1] if self._tail else self.end_phy
        # A truncation that empties a queue leaves its own offset in `end_phy`. A later, deeper one would invalidate the row.
        if self.stored_from >= base:
            end_phy = min(end_phy, self.corrected_phy)
        last_crc = crc if block + count == base else None
        return QueueRow(min(self.stored_from, base), base, self.corrected_phy, end_phy, self.begin_phy, last_crc)

    def take_row(self, row: QueueRow) -> None:
        """Take from the ledger what a damaged last block could falsify. The queue was just read, and has the row's end."""
        assert row.end == self.max_offset
        if row.end_phy is not None:
            self.end_phy = row.end_phy
        if row.last_crc is not None:
            block = self.checks.block_of(row.end - 1)
            self.checks.prefixes[block] = row.end - block, row.last_crc

    def after_end(self, count: int, skip: int = 0) -> bytes:
        """Read the file's bytes for `count` units, from `skip` units after the queue's end. `EndCheck` looks there for lost units."""
        at = self.max_offset % self._per_file
        start = self.max_offset - at
        return bytes(self._file(start).read_at((at + skip) * UNIT_SIZE, count * UNIT_SIZE)) if start in self._starts else b""

    # --- write back

    @property
    def dirty(self) -> bool:
        """Whether `write_back` has something to write or to have synced."""
        return bool(self._tail) or self.files_due

    @property
    def files_due(self) -> bool:
        """Whether the files need a change or a sync, apart from new units."""
        return bool(self._unsynced or self.new_folders or self._cut_due or self._fill_from is not None)

    @property
    def dummies_due(self) -> int:
        """How many `DUMMY` units are still to be written before the first unit."""
        return 0 if self._fill_from is None else self._base - self._fill_from

    @property
    def units_due(self) -> int:
        return len(self._tail) // UNIT_SIZE

    def write_back(self, below: int | None = None, units_max: int = 1 << 62) -> list[File]:
        """Write at most `units_max` units of the tail to files, but only units below log offset `below`.

        Returns the files to be synced (then the folders in `new_folders`), each once.

        Raises `DiskFull` or `DiskFailed`; nothing is forgotten then, and a later call writes everything again."""
        end = self._base + min(self.units_due, units_max)
        if below is not None and self.end_phy > below:
            end = first_true(self._base, end, lambda i: self._phy(i) >= below)  # search only the units in memory
        self._write_until(end)
        files = list(self._unsynced.values())
        self._unsynced.clear()
        return files

    def _write_until(self, end: int) -> None:
        """Write the tail up to queue offset `end`, after the dummies and the truncation of the file if these are due."""
        at = self._base
        # This comes first, because a write that fails may leave units in the files.
        self._tried_end = max(self._tried_end, end)
        # Dummies fill a file up to the queue's first unit, and are written with it. After `begin_at`, they alone keep the numbering.
        if self._fill_from is not None and (at < end or self._fill_alone):
            file = self._open_to_write(self._fill_from)
            file.write_at(self._fill_from % self._per_file * UNIT_SIZE, DUMMY * (at - self._fill_from))
            self.checks.add(self._fill_from, DUMMY * (at - self._fill_from))
            self._fill_from = None
            self._fill_alone = False
        # The queue was truncated. Opening the file clears its stale units, even if no new unit follows.
        if self._cut_due and self._rest_unknown and at // self._per_file * self._per_file in self._starts:
            self._open_to_write(at)
        written: list[tuple[int, bytearray]] = []
        while at < end:
            file = self._open_to_write(at)
            start = at // self._per_file * self._per_file
            stop = min(end, start + self._per_file)
            units = self._tail[(at - self._base) * UNIT_SIZE : (stop - self._base) * UNIT_SIZE]
            file.write_at((at - start) * UNIT_SIZE, units)
            written.append((at, units))
            at = stop
        # Only now, because a write that fails is repeated from `_base` on.
        for offset, units in written:
            self.checks.add(offset, units)
            self._before_tail = end, sum(UNIT.unpack(units[-UNIT_SIZE:])[:2])
            if not offset:
                self.begin_phy = UNIT.unpack_from(units)[0]
        del self._tail[: (end - self._base) * UNIT_SIZE]
        self._base = end
        self._cut_due = False

    def _open_to_write(self, at: int) -> File:
        """Return the file of unit `at`, ready for a write. It is created if missing, cleared from `at` on, and noted as unsynced."""
        start = at // self._per_file * self._per_file
        if start not in self._starts:
            # `resume` has not listed the folder. A file of this name may be left from before the crash, and its units were not durable.
            if self._unlisted:
                self._disk.remove(f"{self.folder}/{start * UNIT_SIZE:020d}")
            self._starts.append(start)
            self._starts.sort()
            self._note_names(with_parents=len(self._starts) == 1)
        elif self._rest_unknown:
            self._cut_file(at)
        if self._rest_unknown:  # first write since the start: a killed broker may not have synced the file's name
            self._note_names(with_parents=True)
        self._rest_unknown = False
        file = self._file(start)
        self._unsynced[file.path] = file
        self._files.pin((file.path,))
        return file

    def _cut_file(self, at: int) -> None:
        """Make everything from unit `at` to the end of its file zero: two length changes, no data written."""
        file = self._file(at // self._per_file * self._per_file)
        file.truncate(at % self._per_file * UNIT_SIZE)
        file.truncate(self._file_size)
        self._unsynced[file.path] = file
        self._files.pin((file.path,))

    # --- the two ends

    def truncate(self, phy: int, *, followed: bool = False) -> None:
        """Drop the units from log offset `phy` on.

        The next `write_back` truncates the file, so that no handle stays open per queue. `followed` means that the caller appends at once.
        The file then stays unchanged until those units are written.
        """
        if self.end_phy <= phy:
            return
        end = self.find(phy)
        # Exactly the tail is dropped. The end of the record before it is known without a read.
        if end == self._base and self._only_in_tail(phy):
            self.end_phy = self._before_tail[1]
            self._drop_from(end)
        elif self.keeper is not None and self.stored_from < end < self._base:
            # The kept units of the last block need a CRC of their own.
            block = self.checks.block_of(end - 1)
            kept = self._from_file(block - block % self._per_file, block, end)
            # Recovery gets units that nothing has confirmed. A new CRC would hide their damage.
            is_proven = block + (self.checks.sound_count(block, self.block(block)) or 0) >= end
            self.end_phy = min(phy, sum(UNIT.unpack(kept[-UNIT_SIZE:])[:2]))  # the size in that unit may be damaged
            self._drop_from(end)
            if is_proven and end - block < BLOCK_UNITS:
                self.checks.add(block, kept)
        else:
            self.end_phy = min(phy, last[0] + last[1]) if (last := self.unit(end - 1)) else phy
            self._drop_from(end)
        if not followed:
            self._plan_cut()

    def _drop_from(self, end: int) -> None:
        """Drop the units from queue offset `end` on."""
        if end < self._base:
            self._note_cut(end)
        self.min_offset = min(self.min_offset, end)
        self.max_offset = end
        del self._tail[max(0, end - self._base) * UNIT_SIZE :]
        # Some dropped units may be in files. Remove the later files at once, and let a write-back clear the rest of the last one.
        if end < max(self._base, self._tried_end):
            self._base = self._tried_end = min(end, self._base)
            self._remove_files(self._base // self._per_file * self._per_file + 1)
            self._rest_unknown = True

    def _note_cut(self, end: int) -> None:
        """Note that the units from queue offset `end` on leave the files."""
        self.changes += 1
        self.checks.forget_from(end)
        if self.keeper is not None:
            self.keeper.on_cut(self, end)

    def _plan_cut(self) -> None:
        """Have the next `write_back` make a truncation durable, even if no new unit follows."""
        for start in sorted(set(self._list_files()) - set(self._starts), reverse=True) if self._unlisted else ():
            self._remove_file(start)  # `resume` did not look at it, and it may hold dropped units
        self._cut_due = self._rest_unknown
        self._fill_alone = self._fill_from is not None and not self._tail  # an emptied queue keeps its numbering
        self._on_dirty(self)

    def correct_min(self, min_phy: int) -> None:
        """Let the queue begin with the first unit at or after log offset `min_phy`, and remove the files below it. An emptied queue keeps
        its numbering and its last file."""
        if min_phy > self.corrected_phy:
            self.stored_from = self._search(self.stored_from, min_phy)
            self.show_carried(self.carried)
            self.corrected_phy = min_phy
        while len(self._starts) > 1 and self._starts[1] <= self.stored_from:
            self.changes += 1
            if self.keeper is not None:
                self.keeper.on_expiry(self)
            self._remove_file(self._starts[0])
        if self.new_folders:
            self._on_dirty(self)

    def hide_below(self, phy: int) -> None:
        """Hide the records below log offset `phy` from consumers, by raising `min_offset`.

        This also holds for such records that are appended later. It changes no file, and never lowers `min_offset`.
        """
        if phy > self.hidden_below:
            first = self.max_offset if self.end_phy <= phy else max(self.min_offset, self.stored_from)
            self.min_offset = self._search(first, phy)
        self.hidden_below = phy
        self.show_carried(self.carried)

    def show_carried(self, carried: CarriedQueue | None) -> None:
        """Let the queue begin with those of these messages that are not hidden, and that it has no units of."""
        self.carried = carried
        first = self.stored_from if carried is None else carried.offset_from_phy(self.hidden_below, self.stored_from)
        self.min_offset = first if first < self.stored_from else max(self.min_offset, self.stored_from)

    @property
    def kept_from(self) -> int:
        """The first message that the broker still has: carried or in its own place, hidden or not."""
        return self.stored_from if self.carried is None else self.carried.offset_from(0, self.stored_from)

    def find(self, phy: int) -> int:
        """The queue offset of the first unit that points at or after log offset `phy`, or `max_offset` if there is none.

        Carried messages do not count.
        """
        return self._search(self._base if self._only_in_tail(phy) else self.stored_from, phy)

    def _search(self, low: int, phy: int) -> int:
        """The first queue offset from `low` on whose unit points at or after log offset `phy`, or `max_offset`.

        A check of each probe could read many records. But the units ascend, so only the two on both sides of the result need one.
        """
        found = first_true(low, self.max_offset, lambda i: UNIT.unpack(self.unchecked(i, 1))[0] >= phy)
        first = max(low, found - 1)
        if self.keeper is None or first >= self._base:
            return found
        sides = enumerate(UNIT.iter_unpack(self.units(first, found + 1 - first)), first)
        if all((unit[0] >= phy) == (offset == found) for offset, unit in sides):
            return found
        return first_true(low, self.max_offset, lambda i: self._phy(i) >= phy)

    def _only_in_tail(self, phy: int) -> bool:
        """Whether a search for log offset `phy` can skip the files: they have units, and all are known to end at or below `phy`."""
        return bool(self._tail) and self.stored_from < self._base == self._before_tail[0] and self._before_tail[1] <= phy

    def holds_below(self, offset: int, phy: int) -> bool:
        """Whether all units below `offset` are there, and point below log offset `phy`. Reads one of them."""
        return offset <= self.stored_from or (offset <= self.max_offset and self._phy(offset - 1) < phy)

    def remove_all(self) -> None:
        """Remove every file and the folder; the queue is empty and starts at 0 again."""
        self._remove_files(0)
        rest = self._disk.names(self.folder) if self._disk.is_folder(self.folder) else []  # files of an unreadable queue
        for path in (*(f"{self.folder}/{name}" for name in rest), self.folder):
            self._files.drop(path)
            with suppress(OSError):  # the folder holds other files
                self._disk.remove(path)
        self.forget()
        self.new_folders = {self.folder.rpartition("/")[0]}

    def clear(self) -> None:
        """Remove the files, and let the queue start at 0 again. The next `write_back` makes that durable."""
        starts = self._list_files()
        self.forget()
        self._starts = starts
        self._remove_files(0)
        self._on_dirty(self)

    def forget(self) -> None:
        """Reset the queue in memory, after its files were removed or moved away. It is empty and starts at 0 again."""
        for known in (self._starts, self._unsynced, self.new_folders, self._tail):
            known.clear()
        self._note_cut(0)
        self._fill_from = None
        self._base = self.stored_from = self.min_offset = self.max_offset = self.end_phy = 0

    def begin_at(self, queue_offset: int) -> None:
        """Let an empty queue continue at `queue_offset`, as if all its messages had expired. The next `write_back` writes this."""
        self._remove_files(0)
        self._base = self.stored_from = self.min_offset = self.max_offset = queue_offset
        self._fill_from = queue_offset // self._per_file * self._per_file
        self._fill_alone = True
        self._on_dirty(self)
        self.show_carried(self.carried)

    # --- recovery

    def recover(self, *, clean: bool = False, min_phy: int = 0, below: int | None = None, counter: UnitCounter | None = None) -> None:
        """`read_files`, then `correct_min`."""
        self.read_files(clean=clean, min_phy=min_phy, below=below, counter=counter)
        self.correct_min(min_phy)

    def read_files(self, *, clean: bool, min_phy: int, below: int | None, counter: UnitCounter | None) -> None:
        """Find the queue's ends in its files. Unless the stop was `clean`, scan the last files for holes.

        The units from log offset `below` on are not proven durable. They are left out, and the caller appends them again at once. Files
        that point only below log offset `min_phy` may be missing. `counter` holds the progress of an earlier attempt that had to wait for
        the disk.

        Raises `CorruptIndex` if another file in the middle is missing, and `StoreMismatch` for files of another size.
        """
        self._starts = self._list_files()
        if not self._starts:
            return
        self._drop_expired(min_phy)
        self._drop_after_gap(clean)
        first = self._starts[0]
        few = self._read_few(first) if len(self._starts) == 1 else None
        if few is None:
            self._base = end = self._find_end(clean, counter or UnitCounter(self._disk))
        else:
            # The units of a short queue serve as the tail during this call, so that the searches below need no further read. A start may
            # have to do this for 100,000 queues.
            end = first + len(few) // UNIT_SIZE
            self._base = first
            self._tail = few
        self.max_offset = end
        self.stored_from = first
        self.stored_from = self.min_offset = first_true(first, min(end, first + self._per_file), lambda i: self.units(i, 1) != DUMMY)
        self._rest_unknown = True
        self._remove_files(end // self._per_file * self._per_file + 1)
        last = self.unit(end - 1)
        self.end_phy = last[0] + last[1] if last else 0
        if below is not None:
            self.truncate(below, followed=True)
        # These units are in the file already, so they must not stay in the tail.
        if few is not None:
            self._base = self.max_offset
            self._tail = bytearray()

    def resume(self, end: int, min_phy: int, below: int) -> bool:
        """A fast `recover` with one read, for a short queue that should have `end` units between log offsets `min_phy` and `below`. Returns
        False and changes nothing if the first file does not confirm that."""
        if not 0 < end <= min(self._per_file, CHUNK_UNITS):
            return False
        data = self._disk.head(f"{self.folder}/{0:020d}", (end + 1) * UNIT_SIZE)
        following = data[end * UNIT_SIZE :]
        data = data[: end * UNIT_SIZE]
        if valid_prefix(data) != end or data.startswith(DUMMY):
            return False
        # The file has a further unit below `below`, so the queue is longer than the caller expects.
        if valid_prefix(following) and int.from_bytes(following[:8], "big") < below:
            return False
        phy, size, _ = UNIT.unpack_from(data, len(data) - UNIT_SIZE)
        if phy + size > below or int.from_bytes(data[:8], "big") < min_phy:
            return False
        self._starts = [0]
        self._base = self.max_offset = end
        self.end_phy = phy + size
        self._rest_unknown = self._unlisted = True
        return True

    def _read_few(self, start: int) -> bytearray | None:
        """Read all units of the file that begins at `start`. Returns None if the file is full, or has `CHUNK_UNITS` or more."""
        data = bytes(self._file(start).read_at(0, min(self._per_file, CHUNK_UNITS) * UNIT_SIZE))
        count = valid_prefix(data)
        return bytearray(data[: count * UNIT_SIZE]) if count < min(self._per_file, CHUNK_UNITS) else None

    def _find_end(self, clean: bool, counter: UnitCounter) -> int:
        """Return the queue offset of the first invalid unit in the last files.

        After a clean stop, only the last file with units is searched. Otherwise a write-back may have left a hole in any of the last
        `_SCAN_FILES` files.
        """
        k = len(self._starts) - 1
        while k > 0 and not counter.count(self._file(self._starts[k]), 1):
            k -= 1  # a file made ahead, or made and never written
        if not clean:
            k = max(0, min(k, len(self._starts) - _SCAN_FILES))
        end = self._starts[k]
        for start in self._starts[k:]:
            end = start + counter.count(self._file(start), self._per_file)
            if end < start + self._per_file:
                break
        return end

    def _list_files(self) -> list[int]:
        """Return the first queue offset of each file in the folder. Raises `StoreMismatch` if they were written with another size."""
        names = [name for name in self._disk.names(self.folder) if len(name) == 20 and name.isdecimal()]
        starts: list[int] = []
        for name in names:
            position = int(name)
            path = f"{self.folder}/{name}"
            size = self._disk.size_of(path)
            # a crash may leave a shorter file, half truncated or half created: the scan ends in it
            if position % self._file_size or size > self._file_size:
                raise StoreMismatch(
                    f"{path} has {size} bytes where queue files of {self._file_size} are configured; set mappedFileSizeConsumeQueue to "
                    "the size this data directory was written with"
                )
            starts.append(position // UNIT_SIZE)
        return starts

    def _drop_expired(self, min_phy: int) -> None:
        """Remove expired files before a gap. They appear when retention removed several files and a power cut brought some back."""
        for before, after in reversed(list(pairwise(self._starts))):
            if after != before + self._per_file:
                last = bytes(self._file(before).read_at(self._file_size - UNIT_SIZE, UNIT_SIZE))
                if len(last) == UNIT_SIZE and last[8:12] != bytes(4) and int.from_bytes(last[:8], "big") < min_phy:
                    for start in [start for start in self._starts if start <= before]:
                        self._remove_file(start)
                    return

    def _drop_after_gap(self, clean: bool) -> None:
        """Remove the files after a missing one. After a clean stop, raise `CorruptIndex` instead.

        The missing file's name was not durable at the power cut, so the later files are not proven durable either.
        """
        for before, after in pairwise(self._starts):
            if after != before + self._per_file:
                if clean:
                    raise CorruptIndex(f"the file before {after * UNIT_SIZE:020d} is missing from the consume queue")
                self._remove_files(after)
                return

    # --- files

    def _file(self, start: int) -> File:
        return self._files.get(f"{self.folder}/{start * UNIT_SIZE:020d}", self._file_size)

    def _remove_files(self, from_unit: int) -> None:
        """Remove the files that start at or after a unit. The newest goes first, so a crash leaves a shorter queue without a gap."""
        for start in reversed(self._starts):
            if start >= from_unit:
                self._remove_file(start)

    def _remove_file(self, start: int) -> None:
        path = f"{self.folder}/{start * UNIT_SIZE:020d}"
        self._unsynced.pop(path, None)
        self._files.drop(path)
        self._disk.remove(path)
        self.checks.remove_file(start)
        self._starts = [s for s in self._starts if s != start]
        self._note_names()

    def _note_names(self, *, with_parents: bool = False) -> None:
        """Note that the queue's folder needs a sync. `with_parents` adds the topic's folder and the folder of all topics."""
        self.new_folders.add(self.folder)
        if with_parents:
            topic_folder = self.folder.rpartition("/")[0]
            self.new_folders.update((topic_folder, topic_folder.rpartition("/")[0]))


__all__ = ["DUMMY", "UNIT", "UNITS_PER_FILE", "UNIT_SIZE", "LostUnit", "QueueIndex", "valid_prefix"]
