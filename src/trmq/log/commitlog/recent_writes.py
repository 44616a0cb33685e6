"""The last writes of the log, kept in memory. Consumers that keep up pull these records next, and need no read of the file.

The bytes are those that went to the disk, so keeping them costs no copy. Only a truncation changes bytes of the log.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence


class RecentWrites:
    """The writes that begin in the last `kept_bytes` of the log. Older ones are dropped together, when they are as many again.

    There may be gaps: a write is not added if no consumer waits, if the system has delayed it, or if it crosses into the next segment.
    """

    def __init__(self, kept_bytes: int) -> None:
        self._kept_bytes = kept_bytes
        self._starts: list[int] = []  # log offsets, ascending
        self._writes: list[bytes] = []

    def add(self, start: int, data: bytes) -> None:
        starts, end = self._starts, start + len(data)
        starts.append(start)
        self._writes.append(data)
        if end - starts[0] > 2 * self._kept_bytes:
            old = bisect_left(starts, end - self._kept_bytes)
            del starts[:old], self._writes[:old]

    def clear(self) -> None:
        self._starts.clear()
        self._writes.clear()

    def records(self, starts: Sequence[int], sizes: Sequence[int]) -> list[memoryview] | None:
        """The bytes at these log offsets. None unless each range lies within one kept write."""
        found = []
        for start, size in zip(starts, sizes, strict=True):
            if (number := bisect_right(self._starts, start) - 1) < 0:
                return None
            at, data = start - self._starts[number], self._writes[number]
            if not 0 < size <= len(data) - at:
                return None
            found.append(memoryview(data)[at : at + size])
        return found
