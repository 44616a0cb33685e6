"""`Progress`: which timers are done. It is the body of the records in queue 1 of the timer topic.

    {"floor": 120, "done": [[0, 900, [1800000000000, 512]]], "owed": [], "eras": [700]}

Timers are delivered in the order of (time, queue offset). So one `Done` describes all deliveries while the clock is steady. A later timer
with an earlier time, as after a step back of the clock, lies outside its range of offsets. A `Done` stays true for ever, and forgetting one
can only cause duplicates.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from .heap import Entry

DONE_MAX = 128
NOTHING: Entry = (0, 0)


class Done(NamedTuple):
    """Of the queue offsets from `start` to `end` (exclusive), the entries up to `last` are done."""

    start: int
    end: int
    last: Entry


class Progress(msgspec.Struct):
    """All offsets below `floor` are done too. But those in `owed` are not: their records or their real queues could not be used."""

    floor: int = 0
    done: list[Done] = []
    owed: list[int] = []
    eras: list[int] = []
    """The offsets at which the clock may have been set anew. A master without a group clock leaves no other trace of that."""
    own_clocks_below: int = 0
    """Copies below this offset may have a clock of their own (`CLOCK_AHEAD`)."""
    redated_below: int = 0
    """After a correction of the clock, `Worker` has looked through the timers below this offset for those that name a date."""

    def add(self, new: Done) -> None:
        """Note that the entries of `new` are done. Drop the ranges that it or the floor covers, and keep the latest `DONE_MAX`."""

        def is_covered(old: Done) -> bool:
            return new.start <= max(old.start, self.floor) and old.end <= new.end and old.last <= new.last

        kept = [old for old in self.done if old.end > self.floor and not is_covered(old)]
        self.done = [*kept, new][-DONE_MAX:]

    def end_at(self, end: int) -> None:
        """Forget what it says about the offsets from `end` on."""
        self.floor = min(self.floor, end)
        self.redated_below = min(self.redated_below, end)
        self.done = [done._replace(end=min(done.end, end)) for done in self.done if done.start < end]
        self.owed = [offset for offset in self.owed if offset < end]
        self.eras = [start for start in self.eras if start < end]

    def at(self, offset: int, end: int) -> tuple[Entry, int]:
        """The last entry that is done at `offset`, and up to which offset that holds, at most `end`."""
        last = max([done.last for done in self.done if done.start <= offset < done.end], default=NOTHING)
        return last, min([end, *(edge for done in self.done for edge in (done.start, done.end) if edge > offset)])
