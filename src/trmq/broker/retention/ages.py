"""Which records are older than a topic's time, also if some have a wrong store time. No I/O.

A *point* is a log offset with an age: the records below it are at least that old, and the others at most. The ends of the segments are such
points (`retention.ages`). So are the ends of the log that a master notes in each round, which need no wall clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from trmq.broker.feature import NOTHING

ENDS_MAX, ENDS_PRECISION = 2000, 0.01
"""With more noted ends, those go that follow the previous one by less than this share of their age."""


class AgeLimit(NamedTuple):
    now_ms: int
    kept_ms: int
    old_below: int
    young_from: int

    @classmethod
    def of(cls, now_ms: int, kept_ms: int, points: Iterable[tuple[int, int]]) -> AgeLimit:
        old, young = [0], [NOTHING]
        for phy, age_ms in points:
            (old if age_ms > kept_ms else young).append(phy)
        return cls(now_ms, kept_ms, max(old), min(young))

    def keeps(self, phy: int, stored_ms: int | None) -> bool:
        """Whether the record at `phy` is young. Without `stored_ms`, it has left the log."""
        if phy >= self.young_from:  # whatever its time says: the clock may have been back for a moment
            return True
        if stored_ms is not None and stored_ms > self.now_ms:  # the clock was ahead
            return phy >= self.old_below
        return stored_ms is not None and stored_ms >= self.now_ms - self.kept_ms


class LogEnds:
    """Where the log ended, by the steady clock."""

    def __init__(self) -> None:
        self._ends: list[tuple[int, float]] = []

    def note(self, end: int, now: float) -> None:
        if len(self._ends) >= ENDS_MAX:
            dense, self._ends = self._ends[1:], self._ends[:1]
            for phy, at in dense:
                if at - self._ends[-1][1] >= (now - at) * ENDS_PRECISION:
                    self._ends.append((phy, at))
        self._ends.append((end, now))

    def clear(self) -> None:
        self._ends.clear()

    def points(self, now: float) -> Iterator[tuple[int, int]]:
        return ((phy, round((now - at) * 1000)) for phy, at in self._ends)
