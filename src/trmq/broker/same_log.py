"""Where two logs part: the largest offset up to which both are the same, found by asking for a few records.

Records carry their own offset, their queue's, and the times they were born and stored, so two brokers that went different ways have no
equal record behind the point where they parted, and equal ones before it. That makes "this record is the same there" a question whose
answer changes once along the log: the segments are asked from the newest on, and within one the point is found by halving.

Source: docs/en/controller/design.md of Apache RocketMQ, "Truncation algorithm" (epochs there, records here). Upholds P-HA-1.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from trmq.errors import Unreadable
from trmq.log.commit_log import CommitLog
from trmq.log.patience import loaded
from trmq.log.segment import Segment
from trmq.record import FIXED_SIZE, MAGIC_V1, MAGIC_V2

STEP = 1024
"""Records looked at between two checkpoints."""
Same = Callable[[int, bytes], Awaitable[bool]]


class Records:
    """The records of a log, by their starts."""

    def __init__(self, log: CommitLog) -> None:
        self._log = log

    async def read(self, start: int) -> bytes:
        """The record at `start`. Raises `Unreadable` if it has expired."""
        return await self._bytes(start, int.from_bytes(await self._bytes(start, 4), "big"))

    async def _bytes(self, start: int, size: int) -> bytes:
        return await loaded(self._log.disk, partial(self._read_at, start, size))

    def _read_at(self, start: int, size: int) -> bytes:
        segment = self._log.segment_at(start)
        if segment is None:
            raise Unreadable(f"the record at log offset {start} has expired meanwhile")
        return bytes(segment.file.read_at(start - segment.base, size))

    async def starts(self, segment: Segment) -> Sequence[int]:
        """Where the records of a segment begin."""
        found = array("q")  # there may be millions
        at, end = segment.base, min(segment.end, self._log.max_phy)
        while at + FIXED_SIZE <= end:
            head = await self._bytes(at, 8)
            size, magic = int.from_bytes(head[:4], "big"), int.from_bytes(head[4:8], "big")
            if magic not in (MAGIC_V1, MAGIC_V2) or size < FIXED_SIZE:
                break
            found.append(at)
            at += size
            if len(found) % STEP == 0:
                await trio.lowlevel.checkpoint()
        return found

    async def last(self) -> int | None:
        """Where the last record begins, None if there is none."""
        for segment in reversed(self._log.segments):
            found = await self.starts(segment)
            if found:
                return found[-1]
        return None

    async def consistent_point(self, same: Same, low: int) -> int | None:
        """The end of the last record that both have; only records from `low` on can be asked for. None if there is none."""
        for segment in reversed(self._log.segments):
            found = await self.starts(segment)
            known, other = bisect_left(found, low), len(found)
            if known == other or not await same(found[known], await self.read(found[known])):
                continue
            while other - known > 1:
                middle = (known + other) // 2
                if await same(found[middle], await self.read(found[middle])):
                    known = middle
                else:
                    other = middle
            return found[known] + len(await self.read(found[known]))
        return None
