"""`CheckedLog`: reads records from the log's files, and returns only sound ones. Every reader of records goes through it.

A record is *sound* if it is consistent (`parse`), and agrees with its saved checksum if it has one (`checksum_lookup`). The bytes that are
checked are the bytes that are returned. A read that meets damage notes it, and raises `Damaged`.

Upholds D27 of the design: one copy's word destroys nothing.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Protocol

from trmq import kernel
from trmq.common.record import HEADS, MAGIC_BLANK, MAGIC_V1
from trmq.errors import OffsetOutOfRange
from trmq.host import Disk
from trmq.log.base.damage import DamagedPlaces
from trmq.log.base.placeholder import MARK, placeholders_in
from trmq.log.base.results import FRONT_SIZE, record_front
from trmq.log.commitlog.checksum_lookup import ChecksumLookup
from trmq.log.commitlog.checksums import head_size
from trmq.log.commitlog.segment import BLANK, Segment
from trmq.log.commitlog.walk import walk_records

RECORD_BYTES_MAX = 64 << 20
"""No record and no blank is larger."""
TAIL_BYTES_MAX = 128 << 10
"""A record's topic and properties are shorter."""
PIECE_BYTES = 1 << 20
"""A check of a long range reads this much at once."""
FIRST_REACH_BYTES = 16 << 10
"""The search for an earlier record looks this far back at first."""
_MAGIC_PREFIX = MAGIC_V1.to_bytes(4, "big")[:3]
"""The magics of both versions of a record begin so."""
_MAGIC_AT = 4


class Segments(Protocol):
    """What `CheckedLog` needs of a `CommitLog`."""

    disk: Disk
    folder: str
    segment_size: int
    min_phy: int
    max_phy: int

    def segment_at(self, phy: int) -> Segment | None: ...


class CheckedLog:
    """The checked reads of one log. All of them may raise `NotInMemory`, as any read of a file."""

    def __init__(self, log: Segments) -> None:
        self.damage = DamagedPlaces(log.folder, log.segment_size)
        self.saved = ChecksumLookup(log.disk, log.segment_at, lambda: log.max_phy)
        self._log = log

    # --- reads that raise `Damaged`

    def record(self, phy: int, size: int | None = None) -> memoryview | None:
        """The record that begins at log offset `phy`. Its `size`, if known, saves a read.

        None if the log does not reach there, or is sound there but has no such record: the offset may come from a client.
        """
        if not self._log.min_phy <= phy < self._log.max_phy:
            return None
        found = self._sound_run(phy, size or FRONT_SIZE)
        if not found:
            self._start_of(phy)
            return None
        own_size = record_front(found, phy)
        return found[:own_size] if own_size is not None and size in (None, own_size) else None

    def run(self, phy: int, size: int) -> memoryview:
        """Bytes from any log offset on, up to the end of a record or blank. It ends before a damaged record, and within the segment.

        The result is not empty. It exceeds `size` only if its first record does.
        """
        if found := self._sound_run(phy, size):
            return found
        start = self._start_of(phy)
        return self._sound_run(start, phy - start + size)[phy - start :]

    def check(self, start: int, end: int) -> None:
        """Check all records that have a byte in [start, end)."""
        while start < end:
            start += len(self.run(start, min(end - start, PIECE_BYTES)))

    def end_of_placeholders(self, start: int, end: int) -> int | None:
        """The end of the last placeholder that has a byte in [start, end), or None."""
        found = None
        at = self._start_of(start)
        while at < end:
            run = self.run(at, min(end - at, PIECE_BYTES))
            for placeholder in placeholders_in(run):
                found = at + placeholder.stop
            at += len(run)
        return found

    def _start_of(self, phy: int) -> int:
        """The start of the sound record or blank that has the byte at `phy`. Raises `Damaged` if there is none."""
        if self.damage.at(phy) is not None:
            raise self.damage.error(phy)
        segment = self._segment(phy)
        base = segment.base
        if phy >= self._log.max_phy:
            raise OffsetOutOfRange(f"the log ends at {self._log.max_phy}, so it has no record at {phy}")
        # The repair is about to measure that place. Each reader of a vanished segment would otherwise search all of it.
        for place in self.damage.places if self.damage.on_change is not None else ():
            if not (place.is_measured or place.is_lasting) and base <= place.start < segment.end:
                raise self.damage.error(place.start)
        reach = FIRST_REACH_BYTES
        while (earlier := self.last_sound(max(base, phy - reach), phy + 1)) is None and phy - reach > base:
            if reach >= RECORD_BYTES_MAX:
                raise self.damage.error(phy)
            reach *= 8
        if earlier is not None and phy in earlier:
            return earlier.start
        following = base if earlier is None else earlier.stop
        if self._sound_run(following, BLANK.size):  # no record begins here, so it is the blank
            return following
        raise self.damage.error(following)

    # --- checks that raise no `Damaged` for the content

    def are_sound(self, data: bytes, starts: Sequence[int], sizes: Sequence[int]) -> bool:
        """Whether `data` has only sound records, and no placeholder. It has runs of adjacent records, at `starts` and with `sizes`."""
        if kernel.compiled:
            window = self.saved.window(starts[0])
            if starts[-1] + sizes[-1] <= window.end and kernel.native.all_among(data, starts, sizes, window.words):
                return True
            offsets, checks, size = kernel.native.record_checks(data, 0, starts, sizes, True)
            if size == len(data):
                return self.saved.count_sound(offsets, checks, self.raw) == len(offsets)
        at = 0
        for start, size in zip(starts, sizes, strict=True):
            run = data[at : at + size]
            if self.sound_end(run, start) != start + size or (MARK in run and placeholders_in(run)):
                return False
            at += size
        return True

    def sound_end(self, data: bytes, phy: int, *, strictly: bool = False) -> int:
        """The log offset up to which `data` has sound records, if it begins at log offset `phy`. It may be another broker's copy.

        With `strictly`, a record without a saved checksum does not count as sound.
        """

        def read(at: int, size: int) -> bytes:
            if at >= phy:
                return data[at - phy : at - phy + size]
            return self.raw(at, min(size, phy - at))

        starts, checks, end = walk_records(data, phy, self._segment(phy).end)
        count = self.saved.count_sound(starts, checks, read, strictly=strictly)
        if count < len(starts):
            return starts[count]
        records_end = starts[-1] + int.from_bytes(read(starts[-1], 4), "big") if starts else phy
        # A diverged member may have closed its segment where this log has a record.
        if strictly and records_end < end and self.saved.has_record_at(records_end, read):
            return records_end
        return end

    def first_sound(self, low: int, high: int) -> range | None:
        """The log offsets of the first sound record that begins in [low, high). That range lies in one segment."""
        return self._search(low, high, lambda data, after: data.find(_MAGIC_PREFIX, _MAGIC_AT if after is None else after + 1))

    def last_sound(self, low: int, high: int) -> range | None:
        """Like `first_sound`, for the last such record."""
        return self._search(low, high, lambda data, after: data.rfind(_MAGIC_PREFIX, _MAGIC_AT, after))

    def _search(self, low: int, high: int, find: Callable[[bytes, int | None], int]) -> range | None:
        """Try the magics in the order of `find`, which gets the bytes and the position of the last magic that was tried."""
        data = self.raw(low, high - low + FRONT_SIZE)
        magic_at = None
        while (magic_at := find(data, magic_at)) >= 0:
            at = magic_at - _MAGIC_AT
            size = record_front(memoryview(data)[at:], low + at) if low + at < high else None
            if size is not None and self._sound_run(low + at, FRONT_SIZE):
                return range(low + at, low + at + size)
        return None

    def begins_sound(self, phy: int) -> bool:
        """Whether a sound record or blank begins at `phy`."""
        return bool(self._sound_run(phy, BLANK.size))

    def _sound_run(self, phy: int, size: int) -> memoryview:
        """The sound records within `size` bytes from `phy` on, or the first one if that is larger. Empty if none begins there."""
        data = self.raw(phy, max(size, FRONT_SIZE))
        if len(data) >= BLANK.size:
            first_size, magic = BLANK.unpack_from(data)
            if len(data) < first_size <= RECORD_BYTES_MAX and (magic == MAGIC_BLANK or self._may_be_record(phy, data)):
                data = self.raw(phy, first_size)
        return memoryview(data)[: self.sound_end(data, phy) - phy]

    def _may_be_record(self, phy: int, front: bytes) -> bool:
        """Whether it is worth reading the whole record that `front` announces. Bytes in a body may look like the head of a huge one."""
        size = record_front(memoryview(front), phy)
        if size is None or size <= PIECE_BYTES:
            return size is not None
        head = self.raw(phy, HEADS[True, True].size)
        head = head[: head_size(head)]
        tail_size = size - len(head) - int.from_bytes(head[-4:], "big")
        if not 0 < tail_size <= TAIL_BYTES_MAX:
            return False
        check = zlib.crc32(self.raw(phy + size - tail_size, tail_size), zlib.crc32(head))
        return bool(self.saved.count_sound([phy], [check], self.raw))

    def raw(self, phy: int, size: int) -> bytes:
        """Up to `size` unchecked bytes of one segment, not beyond the log's end. Bytes that the file has lost read as zeros."""
        if (segment := self._log.segment_at(phy)) is None:
            return b""
        size = min(size, segment.end - phy, self._log.max_phy - phy)
        return bytes(segment.file.read_at(phy - segment.base, size)).ljust(size, b"\0") if size > 0 else b""

    def _segment(self, phy: int) -> Segment:
        segment = self._log.segment_at(phy)
        assert segment is not None
        return segment
