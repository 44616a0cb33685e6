"""Repairs one damaged place of the log where it lies: it measures the place, and writes a sound copy over it.

A repair changes no byte of a sound record, and needs no room for a second log. A crash in between leaves a smaller damaged place.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import TypeVar

import trio

from trmq.errors import DiskFull
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Place
from trmq.log.base.placeholder import leading_placeholders_size
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import PAGE
from trmq.log.commitlog.walk import walk_records

T = TypeVar("T")


class Obsolete(Exception):
    """Retention or a truncation has changed the log during a repair."""


class Patch:
    """One attempt to repair `place`, whose segment has a file. Its methods raise `Obsolete`."""

    def __init__(self, log: CommitLog, place: Place) -> None:
        segment = log.segment_at(place.start)
        assert segment is not None
        self.place = place
        self._log = log
        self._segment = segment
        self._shrinks = log.shrinks

    async def _read(self, read: Callable[[], T]) -> T:
        """Let other tasks run, and then return the result of `read`."""

        def unless_obsolete() -> T:
            self.check_current()
            return read()

        await trio.lowlevel.checkpoint()
        return await loaded(self._log.disk, unless_obsolete)

    def check_current(self) -> None:
        """Raise `Obsolete` if the log or the place has changed."""
        log = self._log
        if log.shrinks != self._shrinks or self.place not in log.damage.places or not log.disk.exists(self._segment.path):
            raise Obsolete

    async def measure(self) -> bool:
        """Widen the place to the sound records around it. Returns False if the log is sound there."""
        place = self.place
        checked = self._log.checked
        if not place.is_measured:
            start = await self._end_of_last_sound()
            if start > place.start or await self._read(partial(checked.begins_sound, start)):
                return False
            end = await self._start_of_next_sound()
            place.start = start
            place.end = end
            place.is_measured = True
            for other in [other for other in self._log.damage.places if other is not place and start <= other.start < end]:
                place.has_vanished = place.has_vanished or other.has_vanished
                self._log.damage.remove(other)
        return True

    async def _end_of_last_sound(self) -> int:
        """The end of the last sound record that begins up to the place's start, or else the segment's base."""
        base = self._segment.base
        for high in range(self.place.start + 1, base, -PIECE_BYTES):
            if found := await self._read(partial(self._log.checked.last_sound, max(base, high - PIECE_BYTES), high)):
                return found.stop
        return base

    async def _start_of_next_sound(self) -> int:
        """The start of the first sound record after the place's start, or else the end of the segment or of the log."""
        end = min(self._segment.end, self._log.max_phy)
        for low in range(self.place.start + 1, end, PIECE_BYTES):
            if found := await self._read(partial(self._log.checked.first_sound, low, min(end, low + PIECE_BYTES))):
                return found.start
        return end

    async def following_record(self) -> bytes:
        """The sound record that follows the place, or no bytes. A log that has this record has the same records before it."""
        log = self._log
        end = self.place.end

        def read() -> bytes:
            has_file = (segment := log.segment_at(end)) is not None and log.disk.exists(segment.path)
            is_there = has_file and end < log.max_phy and log.checked.begins_sound(end)
            return bytes(log.checked.record(end) or b"") if is_there else b""

        return await self._read(read)

    async def proven_end(self, copy: bytes, phy: int, *, is_same_log: bool) -> int:
        """The end of the records that `write` would take of a `copy` that begins at log offset `phy`, within the place."""
        copy = copy[: self.place.end - phy]
        return await self._read(partial(self._log.checked.sound_end, copy, phy, strictly=not is_same_log))

    async def write(self, copy: bytes, *, is_same_log: bool, no_room: str | None = None) -> bool:
        """Write the first records of another member's `copy`, which begins at the place's start. Returns whether any was written.

        Only records that agree with this log's checksums are written. One without a checksum needs other proof that it `is_same_log`.
        `no_room` says why no further disk space may be taken. Raises `DiskFull` and `DiskFailed`.
        """
        place = self.place
        end = await self.proven_end(copy, place.start, is_same_log=is_same_log)
        if end == place.start:
            return False
        # Only a hole takes space, and it reads as zeros.
        size = end - place.start
        if no_room and bytes(min(PAGE, size)) in await self._read(partial(self._log.checked.raw, place.start, size)):
            raise DiskFull(no_room)
        await self._log.disk.ready()
        self.check_current()
        await overwrite(self._log, place.start, copy[:size])
        self.check_current()
        place.start = end
        place.has_vanished = False
        return True

    async def write_placeholders(self, copy: bytes) -> int | None:
        """Write the placeholders with which another member's `copy` begins. Returns the log offset of their end, if there are any."""
        start = self.place.start
        copy = copy[: self.place.end - start]
        consistent = walk_records(copy, start, self._segment.end).end - start
        if not (size := leading_placeholders_size(copy[:consistent])):
            return None
        await self._log.disk.ready()
        self.check_current()
        await overwrite(self._log, start, copy[:size])
        self.check_current()
        return start + size


async def overwrite(log: CommitLog, phy: int, data: bytes) -> None:
    """Write `data` at this log offset at once, and then make it durable. Raises `DiskFull` and `DiskFailed`."""
    segment = log.segment_at(phy)
    assert segment is not None
    # The segment's own handle may be closed during the sync.
    with closing(log.disk.open(segment.path)) as file:
        file.write_at(phy - segment.base, data)
        log.blocks.clear()
        segment.begun_ms = None
        await file.sync()
