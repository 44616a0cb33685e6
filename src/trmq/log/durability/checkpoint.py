"""Two checkpoint files: Apache's, which is kept for Apache, and our own, which makes a restart fast and safe.

**Apache's `checkpoint`** (4096 bytes, first 40 used, no checksum): store times (ms) of the last record that is durable in the log, in all
consume queues, in the key index; then master-flushed and confirm offset, which we leave as found. Only durable facts go in
(ref:store#S19). Source: `StoreCheckpoint`; ref:store#7.

**Ours, `trmq/checkpoint`**: two slots of 512 bytes (a sector each) at 0 and 4096; the valid one with the higher sequence counts.

    magic 8 | sequence 8 | clean 4 | incarnation 4 | segment size 8 | flushed 8 | queues 8 | index 8 | checksum position 8 |
    last store ms 8 | write limit 8 | has queues 4 | has index 4 | Apache crc, old 4 | Apache crc, new 4 | crc 4        big-endian

`flushed`: every byte of the log below it is durable. `queues`, `index`: the units and entries of all records below are durable; never above
`flushed`. `write limit`: no byte of the log at or above it was ever written, so recovery need not look there (0: unknown).
`checksum position`: where the groups from min(queues, index) on begin in the checksum file.

After a clean stop, `queues` is below `flushed` only while queues are being rebuilt. A `segment size` of 0 means that the store is being
taken over from Apache. Only `queues` is valid then.

After each flush a slot is written without a sync, so that a start after `kill -9` finds a recent mark. It never overwrites the last synced
slot, which therefore survives a power cut. A start after a kill cannot know which slot that is, so it syncs the newer one first.

**Did Apache run on this store meanwhile?** Then our marks and checksums may describe replaced bytes. There are two signs. Apache's
checkpoint matches neither CRC in our slot (its old and its intended content; our slot is written first). Or `abort` does not end with our
line feed. A missing `abort` is no sign, because operators remove it, as they do with Apache's broker. Only our marks then say which part of
the queues is complete.
"""

from __future__ import annotations

import struct
import zlib

from msgspec import Struct
from msgspec.structs import astuple, replace

from trmq.common import store_layout
from trmq.errors import Unreadable
from trmq.host import Disk, File, WouldBlock
from trmq.log.base.config_file import drop_torn

APACHE_PATH = store_layout.CHECKPOINT
APACHE_SIZE = 4096
ABORT_PATH = store_layout.ABORT
"""This file exists while the store is open, and so also after a crash."""
SPARE_PATH = "trmq/abort"
"""The name of `abort` while the store is closed. A start renames it and so needs no free space."""
LOCK_PATH = store_layout.LOCK
"""The file whose lock keeps a second broker out of the store."""
OWN_PATH = store_layout.OWN_CHECKPOINT
_APACHE = struct.Struct(">qqqqq")
_MAGIC = b"trmqckp2"
_SLOT = struct.Struct(">8sQIIQQQQQQQIIII")
_SLOT_POSITIONS = (0, 4096)
_OWN_SIZE = 8192
DISOWNED = range(4)
"""A slot with one of these as both CRCs is invalid: see `Checkpoints.disown`."""


class ApacheMarks(Struct, frozen=True):
    """The five fields of Apache's checkpoint. Times are in ms since 1970."""

    log_ms: int = 0
    queues_ms: int = 0
    index_ms: int = 0
    master_flushed: int = 0
    confirm: int = 0

    def encode(self) -> bytes:
        return _APACHE.pack(self.log_ms, self.queues_ms, self.index_ms, self.master_flushed, self.confirm)

    @property
    def crc(self) -> int:
        return zlib.crc32(self.encode())


def read_apache(disk: Disk) -> ApacheMarks:
    """Read Apache's checkpoint. All fields are zero if it is missing or unreadable."""
    raw = _read(disk, APACHE_PATH, 0, _APACHE.size)
    return ApacheMarks(*_APACHE.unpack(raw)) if len(raw) == _APACHE.size else ApacheMarks()


def _read(disk: Disk, path: str, offset: int, size: int) -> bytes:
    """Read these bytes, or none if they are missing or unreadable. Recovery can work from the log alone."""
    if not disk.exists(path):
        return b""
    file = disk.open_read(path)
    try:
        return bytes(file.read_at(offset, size))
    except Unreadable:
        return b""
    finally:
        file.close()


class Marks(Struct, frozen=True):
    """The content of one slot of our checkpoint: above all, the log offsets (exclusive) that are proven durable.

    The module's docstring explains the offsets. The fields are in the order of the slot.
    """

    clean: bool = False
    """The store was closed in order."""
    incarnation: int = 0
    """Grows by one each time the store is opened."""
    segment_size: int = 0
    flushed: int = 0
    queues: int = 0
    index: int = 0
    checksum_position: int = 0
    last_store_ms: int = 0
    write_limit: int = 0
    has_queues: bool = False
    """The store had queues. If recovery finds none, it builds them again. `has_index` says the same of the key index."""
    has_index: bool = False
    # The CRCs of Apache's checkpoint before and after the save that wrote this slot. A crash may leave either content.
    apache_old: int = 0
    apache_new: int = 0

    def encode(self, sequence: int) -> bytes:
        body = _SLOT.pack(_MAGIC, sequence, *astuple(self))
        return body + zlib.crc32(body).to_bytes(4, "big")


def decode_slot(raw: bytes) -> tuple[int, Marks] | None:
    """Decode one slot into (sequence, marks). Returns None if it is empty or damaged."""
    if len(raw) < _SLOT.size + 4 or zlib.crc32(raw[: _SLOT.size]) != int.from_bytes(raw[_SLOT.size : _SLOT.size + 4], "big"):
        return None
    magic, sequence, *fields = _SLOT.unpack_from(raw)
    marks = Marks(*fields)
    flags = {"clean": bool(marks.clean), "has_queues": bool(marks.has_queues), "has_index": bool(marks.has_index)}
    return (sequence, replace(marks, **flags)) if magic == _MAGIC else None


async def disown_if_foreign(disk: Disk) -> None:
    """Invalidate our marks if Apache ran, before recovery truncates queues that they call durable. Raises `DiskFull`, `DiskFailed`."""
    checkpoints = Checkpoints(disk)
    if checkpoints.foreign():
        await drop_torn(disk, "config")
    if checkpoints.marks is None or not checkpoints.foreign():
        return
    try:
        await checkpoints.disown()
    finally:
        checkpoints.close()


class Checkpoints:
    """Reads and writes both checkpoint files of a store.

    `marks` and `apache` hold the values that were read or written last. `marks` is None if our checkpoint has no valid slot. New marks
    never go to the slot that was synced last, so a power cut leaves at least that slot.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.apache = read_apache(disk)
        self.marks: Marks | None = None
        self.durable_flushed = 0
        """The `flushed` of the last synced slot. It survives a power cut."""
        self._sequence = 0
        self._synced_slot: int | None = None
        self._syncing = False
        self._load()
        self._unsure = self.marks is not None and not self.marks.clean
        """The newest slot may be one that a killed process had written without a sync."""
        self._own: File | None = None
        self._blocked: WouldBlock | None = None
        self._apache_file: File | None = None

    def _load(self) -> None:
        """Read the valid slot with the higher sequence, if there is one."""
        for slot, position in enumerate(_SLOT_POSITIONS):
            found = decode_slot(_read(self._disk, OWN_PATH, position, _SLOT.size + 4))
            if found is not None and found[0] > self._sequence:
                self._sequence, self.marks = found
                self._synced_slot = slot

    def foreign(self) -> bool:
        """Whether there are no valid `marks`: they are missing, or another program, usually Apache's broker, wrote the store since."""
        if self.marks is None or self.marks.apache_old == self.marks.apache_new in DISOWNED:
            return True
        # Apache's broker leaves times in its checkpoint if the log has records. Without them, the file was lost or zeroed.
        is_lost = self.apache == ApacheMarks() and self.marks.flushed > 0
        if not is_lost and self.apache.crc not in (self.marks.apache_old, self.marks.apache_new):
            return True
        return self._disk.exists(ABORT_PATH) and not self.abort_is_ours()

    def flushed_at_crash(self, segment_size: int) -> int | None:
        """The durable end of the log, if trmq has left the store in a crash, with segments of this size. It holds also if `foreign`.

        That crash may have torn Apache's checkpoint, and left short files beyond this end. Apache's broker cannot open such a log.
        """
        has_crashed = _read(self._disk, ABORT_PATH, 0, 64).endswith(b"\n")
        return self.marks.flushed if has_crashed and self.marks is not None and self.marks.segment_size == segment_size else None

    def abort_is_ours(self) -> bool:
        """Whether `abort` shows no sign of Apache's broker: it ends with our line feed, or is empty or missing."""
        content = _read(self._disk, ABORT_PATH, 0, 64)
        return content.endswith(b"\n") or not content

    async def disown(self) -> None:
        """Invalidate `marks` durably, after Apache's broker ran.

        They stay invalid with any version of Apache's checkpoint that a power cut may leave.
        """
        assert self.marks is not None
        await self._save_disowned(self.marks)

    async def note_building(self, start: int) -> None:
        """Record durably that the queues are complete only below log offset `start`, while a store is taken over from Apache's broker.

        `save` ends this state.
        """
        await self._save_disowned(replace(self.marks or Marks(), segment_size=0, queues=start))
        for folder in ("trmq", ""):
            await self._disk.sync_directory(folder)

    @property
    def building_from(self) -> int | None:
        """The offset that an interrupted start passed to `note_building`, or None."""
        return None if self.marks is None or self.marks.segment_size else self.marks.queues

    async def _save_disowned(self, marks: Marks) -> None:
        """Save `marks` durably with CRCs that match no known content of Apache's checkpoint, so that `foreign` stays true."""
        taken = (self.apache.crc, marks.apache_old, marks.apache_new)
        unused = next(crc for crc in DISOWNED if crc not in taken)
        slot = await self._write(replace(marks, clean=False, apache_old=unused, apache_new=unused))
        assert self._own is not None
        await self._own.sync()
        self._synced_slot = slot

    def note(self, marks: Marks) -> None:
        """Write `marks` without a sync. They survive a kill, but perhaps not a power cut.

        Does nothing while `save` is syncing, or while the previous write is blocked.
        """
        if self._blocked is not None and not self._blocked.done:
            return  # the previous write is still running
        if not self._syncing:
            slot = self._free_slot()
            file = self._file()
            self._sequence += 1
            try:
                self._disk.write([(file, _SLOT_POSITIONS[slot], marks.encode(self._sequence))])
            except WouldBlock as blocked:
                self._blocked = blocked
            self.marks = marks

    def _free_slot(self) -> int:
        """The slot that may be overwritten: the one that was not synced last."""
        return 1 - self._synced_slot if self._synced_slot is not None else 0

    def _file(self) -> File:
        if self._own is None:
            fresh = not self._disk.exists(OWN_PATH)
            self._own = self._disk.open(OWN_PATH, _OWN_SIZE)
            # A hole in a sparse file needs disk space when it is first written, and the disk may be full by then. So take the space at
            # once.
            if fresh:
                self._own.write_at(0, bytes(_OWN_SIZE))
        return self._own

    async def _write(self, marks: Marks) -> int:
        """Write to the slot that was not synced last, and return its number."""
        await self._disk.ready()
        while self._blocked is not None and not self._blocked.done:  # the blocked write goes to the same slot, so it must end first
            await self._blocked.over()
        if self._unsure:
            await self._sync_newest()
        slot = self._free_slot()
        file = self._file()
        self._sequence += 1
        file.write_at(_SLOT_POSITIONS[slot], marks.encode(self._sequence))
        self.marks = marks
        return slot

    async def _sync_newest(self) -> None:
        """Make the newest slot durable before the other, perhaps the only durable one, is overwritten. The slot is written again, because a
        failed sync may have left it in the page cache only."""
        assert self.marks is not None
        assert self._synced_slot is not None
        file = self._file()
        file.write_at(_SLOT_POSITIONS[self._synced_slot], self.marks.encode(self._sequence))
        await file.sync()
        self._unsure = False

    async def save(self, marks: Marks, apache: ApacheMarks) -> None:
        """Make both checkpoints durable, ours first. This call fills in the CRC fields of `marks`."""
        marks = replace(marks, apache_old=self.apache.crc, apache_new=apache.crc)
        slot = await self._write(marks)
        assert self._own is not None
        self._syncing = True
        try:
            await self._own.sync()
            self._synced_slot = slot
            self.durable_flushed = marks.flushed
            if apache != self.apache or self._apache_file is None:
                if self._apache_file is None:
                    self._apache_file = self._disk.open(APACHE_PATH, APACHE_SIZE)
                self._apache_file.write_at(0, apache.encode())
                self.apache = apache
                await self._apache_file.sync()
        finally:
            self._syncing = False

    def close(self) -> None:
        for file in (self._own, self._apache_file):
            if file is not None:
                file.close()
