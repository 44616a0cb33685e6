"""Which records are older than a topic's time, also if some have a wrong store time. No I/O.

A *point* is a log offset with an age: the records below it are at least that old, and the others at most. The ends of the segments are such
points (`retention.ages`). They help with the records of a master that had no group clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from trmq.broker.features.feature import NOTHING


class AgeLimit(NamedTuple):
    now_ms: int
    kept_ms: int
    old_below: int
    young_from: int

    @classmethod
    def of(cls, now_ms: int, kept_ms: int, points: Iterable[tuple[int, int]]) -> AgeLimit:
        """Make the limit for a topic that keeps its messages for `kept_ms`. Each point is a log offset and an age in ms."""
        old = [0]
        young = [NOTHING]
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
