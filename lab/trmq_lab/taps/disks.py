"""Disk observer: reads a node's commit log from its files. Finds its end, its durable end, and where two logs diverge."""

from __future__ import annotations

import zlib
from collections.abc import Iterator

from trmq.common.record import MAGIC_BLANK, MAGIC_V1, MAGIC_V2, decode_record
from trmq.errors import CorruptRecord
from trmq.message import StoredMessage
from trmq.sim.disk import SimDisk
from trmq.sim.pages import Pages
from trmq.sim.platter import SECTOR
from trmq_specs.history import LogRecord

FOLDER = "commitlog"
FRONT = 100
"""This many first bytes identify a record."""


def records_of(data: bytes) -> Iterator[tuple[StoredMessage | None, bytes]]:
    """The records of a pull answer with their bytes; None for a damaged record. Stops after a record with an invalid size."""
    at = 0
    while at < len(data):
        size = int.from_bytes(data[at : at + 4], "big")
        if not 0 < size <= len(data) - at:
            yield None, b""
            return
        raw = data[at : at + size]
        try:
            yield decode_record(raw), raw
        except CorruptRecord:
            yield None, raw
        at += size


class DiskLog:
    """The commit log on one disk. Call `restart` after a truncation or a restart of the node.

    The observer hides injected corruption: a corrupted sector reads as it was written, until the node overwrites it. `corruptions` maps
    an offset to its current and its original bytes. `originals` stands in for whole segments that are damaged, by path.
    """

    def __init__(self, disk: SimDisk, segment_size: int, corruptions: dict[int, tuple[bytes, bytes]] | None = None) -> None:
        self.corruptions = {} if corruptions is None else corruptions
        self.originals: dict[str, Pages] = {}
        self.disk = disk
        self.segment_size = segment_size
        self.same = 0  # the log equals the master's below this offset
        self.safe = 0  # the disk equals the page cache below this offset
        self._paths: dict[int, str] = {}
        self.restart()

    def restart(self) -> None:
        self.same = self.safe = 0
        self._first = ""  # the first file of the log
        self._end = self._last = self.start
        self._front = b""
        self._seen: tuple[tuple[str, Pages | None, int], ...] = ()  # stamps of the files in which `_end` was found
        self._kept: tuple[Pages | int | None, ...] = ()  # stamps of the files in which `safe` was found

    def came_back(self, end: int) -> None:
        """The broker has restarted with a log that ends at `end`. Forget the corruptions after that offset."""
        for at, (now, before) in list(self.corruptions.items()):
            del self.corruptions[at]
            if at < end:
                self.corruptions[at] = (now[: end - at], before[: end - at])
        self.restart()

    def _path(self, offset: int) -> str:
        number = offset // self.segment_size
        path = self._paths.get(number)
        if path is None:
            path = self._paths[number] = f"{FOLDER}/{number * self.segment_size:020d}"
        return path

    def _layer(self, offset: int, durable: bool) -> Pages | None:
        if self.originals and self._path(offset) in self.originals:
            return self.originals[self._path(offset)]
        platter = self.disk._platter
        node = (platter.durable_names if durable else platter.names).get(self._path(offset))
        return None if node is None else node.durable if durable else node.cache

    def _stamp(self, offset: int, *, durable: bool = False) -> tuple[Pages | None, int]:
        """A value that changes whenever the file at `offset` may have changed."""
        layer = self._layer(offset, durable)
        return layer, -1 if layer is None else layer.changes

    def read(self, offset: int, size: int, *, durable: bool = False) -> bytes:
        """The bytes at `offset`; fewer if a file is missing."""
        if self.corruptions:
            return self._original(offset, self._read(offset, size, durable))
        return self._read(offset, size, durable)

    def _original(self, offset: int, data: bytes) -> bytes:
        for at, (now, before) in self.corruptions.items():
            low = max(at, offset)
            high = min(at + len(now), offset + len(data))
            if low < high and data[low - offset : high - offset] == now[low - at : high - at]:
                data = data[: low - offset] + before[low - at : high - at] + data[high - offset :]
        return data

    def rot(self, number: int, *, misdirected: bool) -> bool:
        """Flip a durable bit, or overwrite a sector with another one. Returns False if no byte could be changed."""
        if self.durable <= self.start:
            return False
        at = self.start + number % (self.durable - self.start)
        if misdirected:
            at = at // SECTOR * SECTOR
        before = self._read(at, min(SECTOR if misdirected else 1, self.durable - at))
        if not before:  # a power cut lost the file, and the node has not restarted
            return False
        now = self._read((at + SECTOR) % (self.durable - SECTOR or 1), len(before)) if misdirected else bytes([before[0] ^ 1 << number % 8])
        if at in self.corruptions or len(now) != len(before) or now == before:
            return False
        self.disk.rot(self._path(at), at % self.segment_size, now)
        self.corruptions[at] = (now, before)
        return True

    def _read(self, offset: int, size: int, durable: bool = False) -> bytes:
        layer = self._layer(offset, durable)
        if layer is not None and offset % self.segment_size + size <= self.segment_size:
            return bytes(layer.read(offset % self.segment_size, size))
        found = []
        while size > 0:
            layer = self._layer(offset, durable)
            if layer is None:
                break
            at = offset % self.segment_size
            piece = bytes(layer.read(at, min(size, self.segment_size - at)))
            if not piece:
                break
            found.append(piece)
            offset += len(piece)
            size -= len(piece)
        return b"".join(found)

    @property
    def start(self) -> int:
        names = self.disk._platter.names
        if self._first not in names:
            self._first = min((path for path in (*names, *self.originals) if path.startswith(f"{FOLDER}/")), default="")
        return int(self._first[len(FOLDER) + 1 :] or 0)

    @property
    def end(self) -> int:
        """The end of the whole records (and blanks) from the start on."""
        if self._is_as_seen():
            return self._end
        if self._end < self.start or self.read(self._last, len(self._front)) != self._front:
            self.restart()  # the log was truncated
        while True:
            front = self.read(self._end, FRONT)
            size = int.from_bytes(front[:4], "big")
            magic = int.from_bytes(front[4:8], "big")
            if len(front) < 8 or size < 8 or magic not in (MAGIC_V1, MAGIC_V2, MAGIC_BLANK):
                break
            if magic != MAGIC_BLANK and int.from_bytes(front[28:36], "big") != self._end:
                break  # this record belongs to another offset
            self._last = self._end
            self._end = self._end + size
            self._front = front[:size]
        self._seen = tuple((self._path(at), *self._stamp(at)) for at in dict.fromkeys((self._last, self._end)))
        return self._end

    def _is_as_seen(self) -> bool:
        """Whether the log begins in the same file, and nothing was written where it ended."""
        names = self.disk._platter.names
        if self._first not in names:
            return False
        for path, layer, changes in self._seen:
            node = names.get(path)
            if (None if node is None else node.cache) is not layer or (layer is not None and layer.changes != changes):
                return False
        return bool(self._seen)

    @property
    def durable(self) -> int:
        """The offset up to which the log would survive a power cut now, file names included."""
        end = self.end
        self.safe = max(min(self.safe, end), self.start)
        kept = (end, *self._stamp(self.safe), *self._stamp(self.safe, durable=True))
        if kept == self._kept:
            return self.safe
        while self.safe < end:
            size = min(4096, end - self.safe)
            seen = self.read(self.safe, size)
            held = self.read(self.safe, size, durable=True)
            if seen != held:
                self.safe += next((n for n, (a, b) in enumerate(zip(seen, held, strict=False)) if a != b), min(len(seen), len(held)))
                break
            self.safe += size
        self._kept = (end, *self._stamp(self.safe), *self._stamp(self.safe, durable=True))
        return self.safe

    def common(self, master: DiskLog) -> int:
        """The end of the common prefix of this log and the master's."""
        end = min(self.end, master.end)
        self.same = max(self.same, self.start, master.start)
        if self.same > end:
            return end if self.start <= end else 0
        while self.same < end:
            size = min(4096, end - self.same)
            mine = self.read(self.same, size)
            theirs = master.read(self.same, size)
            if mine != theirs:
                shorter = min(len(mine), len(theirs))
                return self.same + next((n for n, (a, b) in enumerate(zip(mine, theirs, strict=False)) if a != b), shorter)
            self.same += size
        return end

    def size_at(self, phy: int) -> int:
        return int.from_bytes(self.read(phy, 4), "big")

    def records(self) -> tuple[LogRecord, ...]:
        found = []
        at = self.start
        end = self.end
        while at < end:
            size = self.size_at(at)
            raw = self.read(at, size)
            if int.from_bytes(raw[4:8], "big") != MAGIC_BLANK:
                try:
                    message = decode_record(raw, check_crc=False)
                except CorruptRecord:
                    if at + size < end:
                        raise
                    break  # a torn last write that recovery has not removed yet
                has_torn_properties = raw.endswith(b"\0" if message.properties else b"\0\0\0")  # no CRC covers them
                if has_torn_properties and at + size == end:  # a write has failed midway, and so has the write that would erase it
                    break
                queue = (message.topic, message.queue_id)
                found.append(LogRecord(message.properties.get("UNIQ_KEY", "?"), queue, message.queue_offset, at, size, zlib.crc32(raw)))
            at += size
        return tuple(found)
