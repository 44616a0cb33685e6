"""`Scrubber`: reads the whole log again and again at a low rate, so that damage is found while other members still have a copy.

It reads from the medium, so it finds damage below a sound page of the page cache, and evicts no page that a client needs. It also writes
the checksums that a segment lacks.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

import trio

from trmq.common.damage_report import DamageReport, Finding
from trmq.common.remedies import NEW_COPY
from trmq.errors import DiskFull, Unreadable
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.commitlog.checksums import checksum_path, encode_group
from trmq.log.commitlog.segment import Segment
from trmq.log.commitlog.walk import walk_records
from trmq.log.durability.durability import Durability
from trmq.log.mending.index_scrubber import IndexScrubber
from trmq.log.mending.patch import Obsolete, overwrite
from trmq.runtime.durable_file import Replacement

STEP_BYTES = 256 << 10


class Scrubber:
    """Checks the log of one open store, from `position` on. `bytes_per_s` gives the present rate."""

    def __init__(self, durability: Durability, report: DamageReport, bytes_per_s: Callable[[], int], position: int = 0) -> None:
        self.position = position
        """The log offset at which the present pass goes on. 0 between two passes."""
        self.passes = 0
        self.bytes_read = 0
        self._durability = durability
        self._store = durability.store
        self._log = durability.store.log
        self._report = report
        self._bytes_per_s = bytes_per_s
        self._indexes = IndexScrubber(self._store, report, self._rest, lambda: bool(bytes_per_s()))
        self._shrinks = 0
        self._unreadable: set[str] = set()
        """The segments that this pass could not read."""

    async def run_pass(self) -> None:
        """Check the log up to its present flushed end, then its indexes. It returns early if the rate becomes 0. Raises `DiskFailed`."""
        end = self._store.flushed
        self._unreadable = set()
        while (at := max(self.position, self._log.min_phy)) < min(end, self._log.max_phy):
            if not self._bytes_per_s():
                return
            segment = self._log.segment_at(at)
            assert segment is not None
            self.position = at
            self._shrinks = self._log.shrinks
            try:
                await self._check_segment(segment, min(end, segment.end, self._log.max_phy))
            except Obsolete:
                await self._rest(STEP_BYTES)
            except DiskFull:  # also without a free descriptor: the next pass tries again
                self.position = segment.end
        await self._indexes.run_pass()
        self.position = 0
        self.passes += 1
        for key in [key for key in self._report.findings if key.startswith("unreadable ") and key not in self._unreadable]:
            self._report.withdraw(key)

    async def _check_segment(self, segment: Segment, end: int) -> None:
        """Check the records of one segment from `position` to `end`, and write its checksums anew if they have a gap."""
        self._log.checked.saved.forget(segment.base)  # the checksum file may have changed on the disk
        has_gap = False
        while self.position < end and self._bytes_per_s():
            at = self.position
            try:
                size, lacks_checksums = await self._check_step(segment, at, min(end - at, STEP_BYTES))
                has_gap = has_gap or lacks_checksums
            except Damaged as damaged:
                size = max(damaged.place.end - at, 1)
            except Unreadable as error:
                self._unreadable.add(key := f"unreadable {segment.path}")
                self._report.note(key, Finding(segment.path, f"{error}: check the disk; {NEW_COPY}", is_lasting=True))
                size = segment.end - at
            self.position = at + size
            await self._rest(min(size, STEP_BYTES))
            self._check_current(segment)
        if has_gap:
            with suppress(Damaged):  # new checksums would hide that damage
                await self._write_checksums(segment)

    async def _check_step(self, segment: Segment, at: int, size: int) -> tuple[int, bool]:
        """Check about `size` bytes. Returns how many were checked, and whether a record among them lacks a checksum."""
        disk = self._log.disk
        checked = self._log.checked
        data = await disk.read_uncached(segment.path, at - segment.base, size)

        def judge() -> tuple[int, bool]:
            self._check_current(segment)
            if (end := checked.sound_end(data, at, strictly=True)) > at:
                return end - at, False
            return checked.sound_end(data, at) - at, True

        sound, lacks_checksums = await loaded(disk, judge, is_patient=False)
        if sound:
            return sound, lacks_checksums
        # The record is larger than the step, or damaged. The usual read finds out which, and waits for a repair.
        cached = await self._run(segment, at, size)
        on_medium = await disk.read_uncached(segment.path, at - segment.base, len(cached))
        self._check_current(segment)
        if not disk.exists(segment.path):
            raise self._log.damage.error(segment.base)
        if on_medium != cached:
            self._report.note(key := f"medium {at}", Finding(segment.path, f"{segment.path} is damaged on the disk, at log offset {at}"))
            try:
                await overwrite(self._log, at, cached)
                self._report.note_repaired(key, "from the page cache")
            finally:
                self._report.withdraw(key)
        is_record = bool(walk_records(cached, at, segment.end, with_bodies=False).starts)
        return len(cached), is_record and await loaded(disk, partial(self._lacks_checksum, segment, cached, at), is_patient=False)

    def _lacks_checksum(self, segment: Segment, records: bytes, at: int) -> bool:
        self._check_current(segment)
        return self._log.checked.sound_end(records, at, strictly=True) < at + len(records)

    async def _run(self, segment: Segment, at: int, size: int) -> bytes:
        """Read sound records through the page cache. Raises `Damaged` if no member has a sound copy."""

        def read() -> bytes:
            self._check_current(segment)
            return bytes(self._log.checked.run(at, size))

        return await loaded(self._log.disk, read, is_patient=False)

    async def _write_checksums(self, segment: Segment) -> None:
        """Replace the checksum file of a segment by one with all its records. A segment that still grows is followed to its end."""
        log = self._log
        at = segment.base
        with closing(Replacement(log.disk, checksum_path(segment.base))) as fresh:
            try:
                while at < min(segment.end, log.max_phy) or not log.is_between_writes:
                    await self._rest(STEP_BYTES if at + STEP_BYTES < log.max_phy else 1)
                    await log.disk.ready()
                    self._check_current(segment)
                    if at < min(segment.end, log.max_phy):
                        at = await self._add_checksums(fresh, segment, at)
                self._check_current(segment)
                fresh.finish_unsynced()
            finally:
                log.disk.remove(f"{checksum_path(segment.base)}.new")
        log.checksums_replaced(segment.base)

    async def _add_checksums(self, fresh: Replacement, segment: Segment, at: int) -> int:
        """Write a group for the next records, and return their end."""
        records = b""
        if at + STEP_BYTES < self._store.flushed:
            with suppress(Unreadable):  # the usual read reports it
                records = await self._log.disk.read_uncached(segment.path, at - segment.base, STEP_BYTES)

        def read() -> bytes:
            self._check_current(segment)
            sound = records[: self._log.checked.sound_end(records, at) - at]
            return sound or bytes(self._log.checked.run(at, STEP_BYTES))

        walked = walk_records(await loaded(self._log.disk, read, is_patient=False), at, segment.end, with_bodies=False)
        if walked.checks:
            fresh.write(encode_group(at, walked.checks))
        return walked.end

    async def _rest(self, size: int) -> None:
        """Count bytes as read, and pause for as long as the rate allows for them."""
        self.bytes_read += size
        await trio.sleep(max(size, 1 << 12) / (self._bytes_per_s() or STEP_BYTES))

    def _check_current(self, segment: Segment) -> None:
        is_truncated = self._durability.truncating or self._log.shrinks != self._shrinks
        if is_truncated or self._log.segment_at(segment.base) is not segment:
            raise Obsolete
