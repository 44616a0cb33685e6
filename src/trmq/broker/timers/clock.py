"""`ClockSegments`: the clock that decides when a timer is due.

A timer is due by the wall clock as it was set when the timer was stored (`log.clock`). So each jump of the wall clock begins a new *era*: a
range of queue offsets with its own clock. A jump ahead makes no timer early, and a large step back makes none late. After a small step back
the timers wait for the wall clock, so that none is delivered before the time that it names.

The progress records list where the eras begin. So a new master *inherits* them, but only their store times tell how the clock was set.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import attrs

from trmq.log.base.clock import JUMP_MS, STEP_BACK_MS

ERAS_MAX = 64
ROUNDING_MS = 2
"""Both clocks are read in whole milliseconds, and not at the same instant."""


@attrs.define(eq=False)
class ClockSegment:
    """It begins at queue offset `start`. Its clock is `ahead_ms` ahead of the steady clock."""

    start: int
    ahead_ms: int = -(1 << 62)
    inherited_ms: int | None = None
    """For an inherited era: a store time of its timers, 0 until it is known.
    Then `ahead_ms` gives only the time that has certainly passed since."""
    of_copies: bool = False
    """Its timers were rolled out of an era with another wall clock, and keep that era's clock."""


class ClockSegments:
    """`slowest_ms(stored_ms)` is `SlowestClock.now_ms`. `steady_ms` is Trio's clock."""

    def __init__(self, slowest_ms: Callable[[int], int]) -> None:
        self.all = [ClockSegment(0, inherited_ms=0)]
        self._slowest_ms = slowest_ms

    def inherit(self, starts: list[int]) -> None:
        """Add the eras of earlier masters. Half of the places stay free for new ones."""
        end = self.all[1].start if len(self.all) > 1 else inf
        self.all[1:1] = [ClockSegment(start, inherited_ms=0) for start in starts[-ERAS_MAX // 2 :] if 0 < start < end]

    def starts(self, end: int) -> list[int]:
        return [era.start for era in self.all if 0 < era.start < end]

    def storing(self, offset: int, wall_ms: int, steady_ms: int) -> None:
        """A timer is about to get this queue offset."""
        ahead_ms = wall_ms - steady_ms
        last = self._last_before(offset)
        if last.inherited_ms is not None or last.of_copies or (abs(ahead_ms - last.ahead_ms) > JUMP_MS and len(self.all) < ERAS_MAX):
            self.all.append(ClockSegment(offset, ahead_ms))
        else:
            last.ahead_ms = ahead_ms

    def copying(self, offset: int, ahead_ms: int) -> None:
        """Like `storing`, for a rolled timer that keeps its clock."""
        last = self._last_before(offset)
        if not last.of_copies or not -ROUNDING_MS <= ahead_ms - last.ahead_ms <= JUMP_MS:
            self.all.append(ClockSegment(offset, ahead_ms, of_copies=True))

    @property
    def crowded(self) -> bool:
        """Copies and new timers that take turns begin an era each time."""
        return len(self.all) >= ERAS_MAX // 2 and not self.all[-1].of_copies

    def _last_before(self, offset: int) -> ClockSegment:
        while len(self.all) > 1 and self.all[-1].start >= offset:  # its records were not stored
            self.all.pop()
        return self.all[-1]

    def at(self, offset: int, end: int) -> tuple[ClockSegment, int]:
        """The era of an offset, and where it ends, at most at `end`."""
        for era in reversed(self.all):
            if era.start <= offset:
                return era, end
            end = min(end, era.start)
        raise AssertionError("the first era begins at 0")

    def forget(self, era: ClockSegment) -> None:
        """All its timers are done. The first and the last era stay."""
        if era in self.all[1:-1]:
            self.all.remove(era)

    def now_ms(self, era: ClockSegment, wall_ms: int, steady_ms: int) -> int:
        own_ms = era.ahead_ms + steady_ms - ROUNDING_MS
        if era.inherited_ms is not None:
            return max(self._slowest_ms(era.inherited_ms), own_ms - STEP_BACK_MS)
        return wall_ms if own_ms - STEP_BACK_MS <= wall_ms < own_ms else own_ms
