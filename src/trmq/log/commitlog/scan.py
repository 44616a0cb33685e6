"""Parses the log from disk, strictly. It decides which records recovery accepts.

A record is good if its magic is known, its lengths add up to its total size, it lies within one segment, the log offset in its header is
its true one (ref:store#S6: this fails for a stale record of a truncated log), its body matches its CRC, and the rest matches its checksum
in the checksum file if there is one (ref:store#S20). The first bad record ends the scan; `Scan` then says where, and why.

Source: `CommitLog#checkMessageAndReturnSize`; ref:store#1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple, cast

from trmq import kernel
from trmq.common.record import BLANK_SIZE_MIN, FIXED_SIZE, MAGIC_BLANK
from trmq.log.base.dispatch import walker
from trmq.log.commitlog.checksums import GroupCursor, read_groups
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import Scanned, parse_record
from trmq.log.commitlog.segment import BLANK, Segment

WINDOW = 4 << 20
"""Bytes that a scan reads at once, unless a record is larger."""
RUN_RECORDS = 500
"""The most records in one `ScannedRun`."""
_FIRST_BYTES = 8 << 20
"""Larger than any record, unless `maxMessageSize` was raised."""
_SEARCHED_BYTES = 16 << 20
"""How far behind a bad record `good_after` searches in the same segment."""
SECTOR = 512
LOST_SECTOR = bytes(SECTOR - 1)
"""The zeros that a lost sector leaves in properties. One byte is left out, because it may be the last byte of their length."""
LOOKS_TORN = "topic or properties hold zeros where a sector ends, and there is no checksum to confirm them"


class ScannedRun(NamedTuple):
    """Good, ordinary records from log offset `phy` on, as the kernel gathers them for the indexes."""

    phy: int
    records: int
    units: list[tuple[bytes, int, int, int, int, bytes]]
    """Topic, queue id, first queue offset, start and end in the log, units."""
    keys: bytes
    """For the key index: a `PACKED_KEY` for each key."""


class Scan:
    """Iterates over the good records from `start`, a record boundary, up to the first bad one.

    Afterwards `end` is the log's end (exclusive), and `reason` says why the log ends there (None: only zeros follow). The last checksum
    file is valid below `group_position`. The group there starts at log offset `group_start`, and `group_kept` has its valid checksums.
    """

    def __init__(
        self, log: CommitLog, start: int, *, checksum_position: int | None = None, proven: int | None = None, check_body: bool = True
    ) -> None:
        """Prepare the scan. Nothing is read yet.

        `checksum_position` is where reading begins in the checksum file of `start`'s segment. None ignores all checksums. Records from log
        offset `proven` on may be torn by a power cut, so one without a checksum is bad if it `_looks_torn`. None skips that test.
        """
        self.start = start
        self.end = start
        self.reason: str | None = None
        self.lacks_next = False
        """Zeros follow the log's end, but a checksum is saved for a record there."""
        self.records = 0
        self.last_store_ms = 0
        self._log = log
        self._check_body = check_body
        self._position = checksum_position
        self._groups = GroupCursor()
        self._borders: Sequence[int] | None = None
        self._suspicious_from = proven if proven is not None else 1 << 63
        self.group_position = 0
        self.group_start = 0
        self.group_kept: list[int] = []

    def __iter__(self) -> Iterator[Scanned]:
        return cast("Iterator[Scanned]", self.in_runs(None))

    def in_runs(self, borders: Sequence[int] | None) -> Iterator[Scanned | ScannedRun]:
        """Iterate over the records, and let the kernel gather consecutive ordinary ones into a `ScannedRun`.

        No run reaches across one of the log offsets in `borders`. With None, or without the kernel, all records come one by one.
        """
        self._borders = borders if kernel.compiled else None
        log = self._log
        at = self.start
        while True:
            segment = log.segment_at(at)
            if segment is None:
                self.end = at
                return
            self._load_checksums(segment)
            following = yield from self._segment(segment, at)
            if following is None:
                return
            at = following

    def _load_checksums(self, segment: Segment) -> None:
        """Begin to read the checksum groups of `segment`, unless this scan ignores checksums."""
        self._groups = GroupCursor()
        self.group_kept = []
        self.group_position = self._position or 0
        if self._position is None:
            return
        self._groups = GroupCursor(read_groups(self._log.disk, segment.base, self._position))
        self._position = 0  # the next segment's file from its beginning

    def _looks_torn(self, record: Scanned, base: int) -> bool:
        """Whether a record without a checksum looks as if a power cut zeroed its end, or whole sectors of its topic and properties.

        Other zeros come from the producer. `base` is the start of the record's segment.
        """
        if record.phy < self._suspicious_from:
            return False
        text = record.properties
        # The position in the properties of the last sector border.
        last = len(text) - (record.phy - base + record.size) % SECTOR
        return "\0" in record.topic or text.endswith(b"\0") or any(text.endswith(LOST_SECTOR, 0, at) for at in range(last, 0, -SECTOR))

    def _segment(self, segment: Segment, at: int) -> Generator[Scanned | ScannedRun, None, int | None]:
        """Yield the records of one segment from log offset `at` on. Returns the next segment's base, or None if the log ends here."""
        view = memoryview(b"")
        low = at  # the log offset of `view[0]`
        copied = view
        data = b""  # a copy of the view `copied`, because the kernel takes bytes
        checks: Sequence[int] = ()  # the checksums of the present group
        taken = 0  # how many of them belong to records that were already read
        while True:
            self.end = at
            room = segment.end - at
            if room == 0:
                return segment.end
            if len(view) - (at - low) < FIXED_SIZE:
                view = segment.file.read_at(at - segment.base, min(WINDOW, room))
                low = at
            if len(view) - (at - low) < BLANK.size:
                self.reason = "fewer than 8 bytes are left and no blank closes the segment"
                return None
            size, magic = BLANK.unpack_from(view, at - low)
            if magic == MAGIC_BLANK and size == room:
                return segment.end
            # Nothing was written here: the normal end of the log.
            if magic == 0 and size == 0:
                self.lacks_next = taken < len(checks) or self._groups.at(at) is not None
                return None
            # The record reaches beyond the bytes that were read.
            if at - low + size > len(view) and size <= room:
                view = segment.file.read_at(at - segment.base, min(max(WINDOW, size), room))
                low = at
            if taken == len(checks) and (group := self._groups.at(at)) is not None:
                self.group_position, _, checks = group
                self.group_start = at
                taken = 0
                self.group_kept = []
            if self._borders is not None:
                if copied is not view:
                    copied = view
                    data = bytes(view)
                if (run := self._run(data, low, segment, checks[taken : taken + RUN_RECORDS])) is not None:
                    at = self.end
                    taken = min(len(checks), taken + run.records)
                    yield run
                    continue
            found = parse_record(view, at - low, room, at, check_body=self._check_body)
            if not isinstance(found, str) and taken < len(checks) and checks[taken] != found.head_check:
                found = "header, topic or properties do not match their checksum"
            elif not isinstance(found, str) and taken >= len(checks) and self._looks_torn(found, segment.base):
                found = LOOKS_TORN
            if isinstance(found, str):
                self.reason = found
                return None
            if taken < len(checks):
                self.group_kept.append(checks[taken])
                taken += 1
            at += found.size
            self.records += 1
            self.last_store_ms = found.store_ms
            self.end = at
            yield found

    def _run(self, data: bytes, low: int, segment: Segment, checks: Sequence[int]) -> ScannedRun | None:
        """Let the kernel parse the next records, and move `end` behind them. `data` begins at log offset `low`.

        The records must match `checks`. If `checks` is empty, the run stops before the next checksum group. Returns None if the first
        record is not an ordinary one, or if a checksum differs. The caller then parses one record in Python.
        """
        at = self.end
        stop = segment.end if checks else self._groups.next_start
        stop = min([stop, *(border for border in self._borders or () if border > at)])
        checked_from = segment.end if self._check_body else 0
        found = walker().gather(data, low, segment.end - BLANK_SIZE_MIN, checked_from, at, stop, len(checks) or RUN_RECORDS)
        if found is None or (checks and found[2] != list(checks[: len(found[2])])):
            return None
        self.end, self.last_store_ms, own_checks, units, keys = found
        self.records += len(own_checks)
        if checks:
            self.group_kept += own_checks
        return ScannedRun(at, len(own_checks), units, keys)


def look_torn(phy: int, records: memoryview) -> bool:
    """Whether one of these records has zeros in its properties, as a lost sector leaves them. A slave asks this of copied records.

    `records` holds whole records and blanks, and begins at log offset `phy`.
    """
    many_zeros = LOST_SECTOR in bytes(records)
    at = 0
    while at < len(records):
        size, _ = BLANK.unpack_from(records, at)
        if (many_zeros and size > SECTOR) or not records[at + size - 1]:
            found = parse_record(records, at, size + BLANK_SIZE_MIN, phy + at, check_body=False)
            if not isinstance(found, str) and (LOST_SECTOR in found.properties or found.properties.endswith(b"\0")):
                return True
        at += size
    return False


def good_after(log: CommitLog, end: int, durable_ms: int) -> int | None:
    """Search for a good record after log offset `end` that was stored by `durable_ms`. Returns its log offset, or None.

    Such a record was durable, so it proves that the log is damaged at `end` and does not end there. The search covers the first record of
    each later segment. Unless the size field at `end` is zero, it also covers `_SEARCHED_BYTES` after `end` in the same segment.
    """
    segment = log.segment_at(end)
    for later in log.segments:
        if later.base > end:
            first = parse_record(later.file.read_at(0, min(later.size, _FIRST_BYTES)), 0, later.size, later.base)
            if not isinstance(first, str) and first.store_ms <= durable_ms:
                return later.base
    if segment is None or not any(segment.file.read_at(end - segment.base, 4)):
        return None
    return _good_within(segment, end, durable_ms)


def _good_within(segment: Segment, end: int, durable_ms: int) -> int | None:
    """The part of `good_after` that searches the segment of `end`, by looking for the magic of a record."""
    data = segment.file.read_at(end - segment.base, min(segment.end - end, 2 * _SEARCHED_BYTES))
    raw = bytes(data[:_SEARCHED_BYTES])
    for magic in (b"\xda\xa3\x20\xa7", b"\xda\xa3\x20\xab"):
        # The magic at byte 4 would be that of the bad record itself.
        at = raw.find(magic, 5)
        while at >= 0:
            phy = end + at - 4
            found = parse_record(data, at - 4, segment.end - phy, phy)
            if not isinstance(found, str) and found.store_ms <= durable_ms:
                return phy
            at = raw.find(magic, at + 1)
    return None


def end_after_damage(log: CommitLog, ended: Scan) -> int | None:
    """The end of the good records after the bad one that has ended a scan, if no crash can have left that one. Else None.

    A write that has not reached the disk leaves zeros in a sector, or up to the end of its record. Other changes are damage, and the
    records may have been acknowledged.
    """
    at = ended.end
    segment = log.segment_at(at)
    if segment is None or ended.reason in (None, LOOKS_TORN):
        return None
    position = at - segment.base
    size = int.from_bytes(segment.file.read_at(position, 4), "big")
    if size == 0 or (following := good_after(log, at, 1 << 63)) is None:
        return None
    bad = bytes(segment.file.read_at(position, min(size, following - at, segment.end - at, _SEARCHED_BYTES)))
    borders = [0, *range(SECTOR - position % SECTOR, len(bad), SECTOR), len(bad)]
    if bad.endswith(b"\0") or not all(any(bad[low:high]) for low, high in pairwise(borders)):
        return None
    return _end_of_good(log, following)


def _end_of_good(log: CommitLog, start: int) -> int:
    scan = Scan(log, start)
    deque(scan.in_runs(()), maxlen=0)
    return scan.end
