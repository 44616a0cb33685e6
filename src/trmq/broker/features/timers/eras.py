"""`Eras`: the ranges of the timer queue whose timers share a clock.

A timer is due by the group's clock as it was set when the timer was stored (`log.base.clock`). So each correction begins a new *era*. A
rolled copy keeps the clock of its original, with the property `CLOCK_AHEAD`. Each master finds the same eras in the log.

A timer that names a date is copied into the present era instead (`Worker`).
"""

from __future__ import annotations

import attrs

from trmq.log.base.clock import STEP_BACK_MS, GroupClock

CROWDED = 32
"""This many eras count as too many (`Eras.crowded`). The progress saves the starts of at most as many."""
ROUNDING_MS = 2
"""A correction compares two clocks that are read in whole milliseconds, and not at the same instant."""


@attrs.define(eq=False)
class Era:
    """A range of the timer queue. It begins at queue offset `start`, with the record at log offset `phy`, and ends at the next era."""

    start: int
    phy: int
    ahead_ms: int = 0
    """The `CLOCK_AHEAD` of its timers."""
    stored_ms: int = 0
    """The store time of its first record."""
    future_ms: int = 0
    """How far its first store time lay in the future. Only a master without a group clock leaves such a time."""


class Eras:
    """The eras in the order of the queue, and the clock of each."""

    def __init__(self, clock: GroupClock) -> None:
        self.clock = clock
        self.all = [Era(0, -1)]
        """The first era is a placeholder, and has no timers."""

    def starts(self) -> list[int]:
        """The queue offsets of the latest borders between two eras, for `Progress.eras`."""
        return [era.start for era in self.all[2:]][-CROWDED:]

    def continues(self, phy: int, ahead_ms: int) -> bool:
        """Whether the next record of the queue belongs to the last era."""
        last = self.all[-1]
        return last.phy >= 0 and last.ahead_ms == ahead_ms and phy < self.clock.next_step(last.phy)

    def begin(self, era: Era) -> None:
        """Add an era at the end. If its first store time lies in the future, note by how much."""
        if (future_ms := era.stored_ms - self.clock.now_at(era.phy)) > STEP_BACK_MS and not self.clock.doubt:
            era.future_ms = future_ms
        self.all.append(era)

    @property
    def crowded(self) -> bool:
        """Whether there are too many eras, and a rolled copy with a clock of its own would begin another one.

        Copies and new timers that take turns begin an era each time.
        """
        return len(self.all) >= CROWDED and not self.all[-1].ahead_ms

    def at(self, offset: int, end: int) -> tuple[Era, int]:
        """The era of an offset, and where it ends, at most at `end`."""
        for era in reversed(self.all):
            if era.start <= offset:
                return era, end
            end = min(end, era.start)
        raise AssertionError("the first era begins at 0")

    def lead_ms(self, era: Era) -> int:
        """How far the era's clock is ahead of the group's. After a small step back, a timer waits for the time that it names."""
        lead_ms = self.clock.lead_ms(era.phy, era.ahead_ms + era.future_ms)
        return 0 if 0 <= lead_ms <= STEP_BACK_MS else lead_ms - ROUNDING_MS

    def now_ms(self, era: Era) -> int:
        """The present time by the clock of this era."""
        return self.clock.now_ms() + self.lead_ms(era)
