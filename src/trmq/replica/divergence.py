"""Finds the offset at which two logs diverge, by comparing a few records.

A record contains its log offset, its queue offset, and its born and store times. So two diverged logs have equal records up to one offset,
and none after it. The search compares the first record of each segment, newest first. Then it does a binary search within one segment.

Source: docs/en/controller/design.md of Apache RocketMQ, "Truncation algorithm" (epochs there, records here). Upholds P-HA-1.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from trmq.common.record import FIXED_SIZE, MAGIC_BLANK, MAGIC_V1, MAGIC_V2, decode_record
from trmq.errors import CorruptRecord, Unreadable
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import BLANK, Segment
from trmq.message import StoredMessage

STEP = 1024
"""The number of records that are read between two checkpoints."""
Same = Callable[[int, bytes], Awaitable[bool]]
"""Takes a log offset and this log's record there. Returns whether the other log has the same record."""


class Records:
    """Finds the records of a log. It caches start offsets, so do not use it after a truncation."""

    def __init__(self, log: CommitLog) -> None:
        self.log = log
        self._walked: dict[int, list[int]] = {}
        """The results of `_steps` so far, by the base offset of the segment."""

    async def read(self, start: int) -> bytes:
        """The record at `start`. Raises `Unreadable` if it has expired."""
        await self._await_repair(start, start + 1)
        return await self._bytes(start, int.from_bytes(await self._bytes(start, 4), "big"))

    async def _await_repair(self, start: int, end: int) -> None:
        """Have any damage in [start, end) repaired. It stays if no member has a copy, as in a diverged tail."""

        def check() -> None:
            self.log.checked.check(max(start, self.log.min_phy), min(end, self.log.max_phy))

        with suppress(Damaged):
            await loaded(self.log.disk, check, is_patient=False)

    async def store_ms(self, start: int) -> int:
        """The store time of the record at `start`. Raises `Unreadable`."""
        try:
            return decode_record(await self.read(start)).store_ms
        except CorruptRecord as error:
            raise Unreadable(f"the record at log offset {start} is damaged: {error}") from None

    async def _bytes(self, start: int, size: int) -> bytes:
        return await loaded(self.log.disk, partial(self._read_at, start, size))

    def _read_at(self, start: int, size: int) -> bytes:
        segment = self.log.segment_at(start)
        if segment is None:
            raise Unreadable(f"the record at log offset {start} has expired while the logs of master and slave were compared")
        return bytes(segment.file.read_at(start - segment.base, size))

    async def _starts(self, segment: Segment, at: int, count: int) -> list[int]:
        """The start offsets of up to `count` records of a segment, from `at` on."""
        found = await self._unchecked_starts(segment, at, count)
        # The walk has ended with the segment or the log, or a damaged header has ended it.
        if len(found) < count:
            last_end = found[-1] + int.from_bytes(await self._bytes(found[-1], 4), "big") if found else at
            await self._await_repair(found[-1] if found else at, min(last_end + 1, segment.end))
            found = await self._unchecked_starts(segment, at, count)
        return found

    async def _unchecked_starts(self, segment: Segment, at: int, count: int) -> list[int]:
        found: list[int] = []
        end = min(segment.end, self.log.max_phy)
        while at + FIXED_SIZE <= end and len(found) < count:
            head = await self._bytes(at, 8)
            size = int.from_bytes(head[:4], "big")
            magic = int.from_bytes(head[4:8], "big")
            if magic not in (MAGIC_V1, MAGIC_V2) or size < FIXED_SIZE:
                break
            found.append(at)
            at += size
        return found

    async def _steps(self, segment: Segment) -> list[int]:
        """The start offset of every `STEP`th record of a segment, from the first one on."""
        steps = list(self._walked.get(segment.base, [segment.base]))
        while len(found := await self._starts(segment, steps[-1], STEP + 1)) > STEP:
            steps.append(found[-1])
            await trio.lowlevel.checkpoint()
        self._walked = {base: known for base, known in self._walked.items() if base >= self.log.min_phy} | {segment.base: steps}
        return steps

    async def last(self) -> int | None:
        """The start offset of the last record, None for an empty log. Damage can hide the later records: see `is_last`."""
        for segment in self.log.segments[::-1]:
            steps = await self._steps(segment)
            if found := await self._starts(segment, steps[-1], STEP):
                return found[-1]
        return None

    async def is_last(self, start: int | None) -> bool:
        """Whether the log has nothing behind the record at `start`. With None, whether it is empty."""
        end = self.log.min_phy if start is None else start + len(await self.read(start))
        return all([await self._ends_at(segment, max(end, segment.base)) for segment in list(self.log.segments)])

    async def all_from(self, start: int, test: Callable[[StoredMessage], bool]) -> bool:
        """Whether there are records from `start` on, and all pass the test. A damaged record fails it."""
        found = False
        for segment in list(self.log.segments):  # retention may remove some meanwhile
            at = max(start, segment.base)
            while starts := await self._starts(segment, at, STEP):
                for at in starts:
                    record = await self.read(at)
                    try:
                        if not test(decode_record(record)):
                            return False
                    except CorruptRecord:
                        return False
                at += len(record)
                found = True
                await trio.lowlevel.checkpoint()
            # The walk also stops at a record whose size or magic is damaged. That record and those behind it may be anything.
            if not await self._ends_at(segment, at):
                return False
        return found

    async def _ends_at(self, segment: Segment, at: int) -> bool:
        """Whether a segment has nothing from `at` on, or only the filler at its end."""
        if at >= min(segment.end, self.log.max_phy):
            return True
        return await self._bytes(at, BLANK.size) == BLANK.pack(segment.end - at, MAGIC_BLANK)

    async def consistent_point(self, same: Same, low: int) -> int | None:
        """The end of the last record that both logs have, or None. Only segments from `low` on are compared."""
        for segment in self.log.segments[::-1]:
            first = segment.base
            if first >= low and await self._starts(segment, first, 1) and await same(first, await self.read(first)):
                step = await self._last_same(same, await self._steps(segment))
                last = await self._last_same(same, await self._starts(segment, step, STEP))
                return last + len(await self.read(last))
        return None

    async def _last_same(self, same: Same, starts: list[int]) -> int:
        """Find, by binary search, the last of these records that both logs have. They must both have the first one."""
        known = 0
        other = len(starts)
        while other - known > 1:
            middle = (known + other) // 2
            if await same(starts[middle], await self.read(starts[middle])):
                known = middle
            else:
                other = middle
        return starts[known]
