"""Checksums of the fields that Apache's format leaves unprotected: header, topic and properties of each record (ref:store#S20).

A record's own CRC covers the body alone, so a torn or flipped sector in the rest passes unnoticed if the lengths still add up.
Each segment has a companion `trmq/checksums/<segment name>`, which Apache ignores. Every commit appends one group to it:

    start 8 (physical offset of the first record) | count 4 | check 4 | count times crc 4          big-endian, unsigned

`crc` is CRC-32 of the record without its body (the body is pinned by the bodyCRC, which is inside the header); `check` is CRC-32 of
everything else in the group. Together they cover every byte of a record at the price of hashing some 200 bytes.

A group is written just before its records, so a kill leaves no record without a checksum. A flush does not sync the file, which would cost
50 % more. The exception is a truncated file: its old groups must not come back and contradict new records. Otherwise only a checkpoint
syncs it. So the newest checksums may be missing
after a power cut. Recovery then checks the record's fields, its body CRC, and that its text has no lost sector. A record that contradicts
its checksum is bad. Each group names its start, so a reader needs no index. The checkpoint holds a position to read from.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from itertools import takewhile
from typing import NamedTuple

from trmq import kernel
from trmq.common.record import HEADS, SYS_FLAG_AT
from trmq.errors import DiskFull, Unreadable
from trmq.host import Disk, File
from trmq.log.commitlog.segment import Segment, segment_name
from trmq.message import BORN_HOST_V6, STORE_HOST_V6

FOLDER = "trmq/checksums"
_GROUP = struct.Struct(">QII")
"""The header of a group: start, count, check."""
_HEAD = struct.Struct(">QI")
_GROUP_COUNT_MAX = 1 << 20
_GROUPS_AT_ONCE = 256
_SEARCH_BYTES = 16 << 10
"""The bisection of a file reads this many bytes for each probe, and ends when the remaining range is no longer than that."""
Group = tuple[int, int, Sequence[int]]
"""One group: its position in the checksum file, the log offset of its first record, and the checksum of each record."""


class KeptChecksums(NamedTuple):
    """The checksums that a truncation keeps: all before `position`, then the first `checks` of the group at log offset `start`."""

    position: int
    start: int
    checks: list[int]


def head_size(record: bytes | memoryview) -> int:
    """The bytes before a record's body. They depend on the kinds of its two addresses."""
    flags = int.from_bytes(record[SYS_FLAG_AT : SYS_FLAG_AT + 4], "big")
    return HEADS[bool(flags & BORN_HOST_V6), bool(flags & STORE_HOST_V6)].size


def record_check(record: bytes | memoryview) -> int:
    """CRC-32 of a whole record without its body. The record's lengths must already have been found consistent."""
    view = memoryview(record)
    body_at = head_size(view)
    body_size = int.from_bytes(view[body_at - 4 : body_at], "big")
    return zlib.crc32(view[body_at + body_size :], zlib.crc32(view[:body_at]))


def encode_group(start: int, checks: Sequence[int]) -> bytes:
    """Encode one group with the checksums of consecutive records. The first record is at log offset `start`."""
    if kernel.compiled:
        return kernel.native.checksum_group(start, checks)
    count = len(checks)
    head = _HEAD.pack(start, count)
    crcs = struct.pack(f">{count}I", *checks) if count != 1 else checks[0].to_bytes(4, "big")
    return head + zlib.crc32(crcs, zlib.crc32(head)).to_bytes(4, "big") + crcs


def checksum_path(base: int) -> str:
    """The checksum file of the segment at log offset `base`."""
    return f"{FOLDER}/{segment_name(base)}"


class ChecksumFile:
    """Writes the checksum file of the segment at log offset `base`. The file is opened when it is first needed.

    Appends go to `position`. Earlier bytes are never rewritten.
    """

    __slots__ = ("_disk", "_file", "base", "lent", "path", "position", "stale")

    def __init__(self, disk: Disk, base: int, position: int | None = None) -> None:
        """Without a `position`, appends go to the file's end."""
        self._disk = disk
        self._file: File | None = None
        self.base = base
        self.path = checksum_path(base)
        if position is None:
            position = disk.size_of(self.path) if disk.exists(self.path) else 0
        self.position = position
        self.stale = False
        """The file was truncated, and a power cut could undo that. Sync it before new records count as durable."""
        self.lent = False
        """The file was given to a flush, which may be about to sync it. So it must stay open."""

    @property
    def file(self) -> File:
        if self._file is None:
            self._file = self._disk.open(self.path)
        return self._file

    def append(self, start: int, checks: Sequence[int]) -> None:
        """Append a group for the records from log offset `start` on. This blocks while the disk is slow."""
        group = encode_group(start, checks)
        self.file.write_at(self.position, group)
        self.position += len(group)

    def cut(self, position: int) -> None:
        """Drop everything from `position` on. Raises `DiskFull`."""
        self.position = position
        if self._disk.exists(self.path) and self._disk.size_of(self.path) > position:
            self.file.truncate(position)
            self.stale = True

    def keep(self, kept: KeptChecksums) -> None:
        """Drop all checksums but `kept`, for a truncation of the log. The next flush syncs the file."""
        self.cut(kept.position)
        if kept.checks:
            with suppress(DiskFull):  # recovery then checks these records by their own fields
                self.append(kept.start, kept.checks)
        self.stale = self._disk.exists(self.path)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


def read_groups(disk: Disk, base: int, position: int = 0) -> Iterator[Group]:
    """Yield the groups from `position` to the first invalid one. A segment may have millions, so a few are read at a time."""
    while groups := _read_some(disk, base, position):
        yield from groups
        position, _, checks = groups[-1]
        position += _GROUP.size + 4 * len(checks)


def _read_some(disk: Disk, base: int, position: int) -> list[Group]:
    """Read up to `_GROUPS_AT_ONCE` groups from `position` on. An invalid group or a read error ends the list."""
    path = checksum_path(base)
    found: list[Group] = []
    if disk.exists(path):
        with closing(disk.open_read(path)) as file, suppress(Unreadable):  # later records are checked by their own fields
            size = file.size
            while len(found) < _GROUPS_AT_ONCE and (group := group_at(file, size, position)) is not None:
                found.append(group)
                position += _GROUP.size + 4 * len(group[2])
    return found


def group_at(file: File, size: int, position: int) -> Group | None:
    """Read the group at `position` of a file of `size` bytes. Returns None if it is incomplete or fails its own check."""
    if position + _GROUP.size > size:
        return None
    start, count, check = _GROUP.unpack(file.read_at(position, _GROUP.size))
    if count == 0 or count > _GROUP_COUNT_MAX or position + _GROUP.size + 4 * count > size:
        return None
    raw = bytes(file.read_at(position + _GROUP.size, 4 * count))
    if zlib.crc32(raw, zlib.crc32(_HEAD.pack(start, count))) != check:
        return None
    return position, start, array("Q", struct.unpack(f">{count}I", raw))


def valid_groups(data: bytes) -> bytes:
    """The valid groups that `data` begins with."""
    at = 0
    while at + _GROUP.size <= len(data):
        _, count, check = _GROUP.unpack_from(data, at)
        end = at + _GROUP.size + 4 * count
        if not count or zlib.crc32(data[at + _GROUP.size : end], zlib.crc32(data[at : at + _HEAD.size])) != check:
            break
        at = end
    return data[:at]


class GroupCursor:
    """Finds the groups of one segment, for a reader that goes through its records in order."""

    def __init__(self, groups: Iterable[Group] = ()) -> None:
        self._groups = iter(groups)
        self._next = next(self._groups, None)

    @property
    def next_start(self) -> int:
        """The start of the first group at or after the last log offset that was passed to `at`. Beyond any log if there is none."""
        return 1 << 62 if self._next is None else self._next[1]

    def at(self, phy: int) -> Group | None:
        """Skip the groups that start below log offset `phy`. Return the group that starts exactly there, or None."""
        while self._next is not None and self._next[1] < phy:
            self._next = next(self._groups, None)
        return self._next if self._next is not None and self._next[1] == phy else None


def files_of(disk: Disk, bases: Iterable[int]) -> list[File]:
    """Open the existing checksum files of the segments at `bases`.

    Recovery syncs them together with the records that are not proven durable. A killed process may have replaced older groups, and a power
    cut would bring those back.
    """
    paths = [checksum_path(base) for base in bases]
    return [disk.open(path) for path in paths if disk.exists(path)]


def checks_until(disk: Disk, segment: Segment | None, phy: int) -> KeptChecksums:
    """Find the checksums that a truncation at `phy` keeps. `phy` is a record's start in `segment`."""
    if segment is None or segment.base == phy:
        return KeptChecksums(0, phy, [])
    position, start, checks = group_before(disk, segment, phy - 1)
    if not checks:
        return KeptChecksums(0, phy, [])
    at = start
    # A group states only where its first record is. The sizes in the log lead to the other records.
    for count in range(len(checks)):
        if at >= phy:
            return KeptChecksums(position, start, list(checks[:count]))
        at += int.from_bytes(segment.file.read_at(at - segment.base, 4), "big")
    return KeptChecksums(position + _GROUP.size + 4 * len(checks), phy, [])


def group_before(disk: Disk, segment: Segment, phy: int) -> Group:
    """The last group that starts at `phy` or before it. Without one, an empty group at the segment's start."""
    groups = list(takewhile(lambda group: group[1] <= phy, read_groups(disk, segment.base, _position_before(disk, segment, phy))))
    return groups[-1] if groups else (0, segment.base, ())


def _position_before(disk: Disk, segment: Segment, phy: int) -> int:
    """The position of a group that starts shortly before `phy`, or 0. It bisects the file, which may hold millions of groups."""
    path = checksum_path(segment.base)
    low = 0
    high = disk.size_of(path) if disk.exists(path) else 0
    if high > _SEARCH_BYTES:
        with closing(disk.open_read(path)) as file, suppress(Unreadable):
            while high - low > _SEARCH_BYTES:
                # The middle, rounded down to a multiple of 4.
                middle = (low + high) // 8 * 4
                group = _next_group(file, segment, middle)
                low, high = (group[0], high) if group is not None and group[1] < phy else (low, middle)
    return low


def _next_group(file: File, segment: Segment, position: int) -> Group | None:
    """The first group shortly after `position`. Groups begin at multiples of 4, and their CRC tells them from other bytes."""
    data = file.read_at(position, _SEARCH_BYTES)
    for at in range(0, len(data) - _GROUP.size, 4):
        if segment.base <= _HEAD.unpack_from(data, at)[0] < segment.end and (group := group_at(file, file.size, position + at)):
            return group
    return None
