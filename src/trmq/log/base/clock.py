"""`GroupClock`: the one clock of a broker group. It gives the store times, and decides when a wait is over. No I/O.

It runs with the steady clock, so a wall clock that is set does not move it. Only a master *corrects* it (`broker.features.clock`). A
correction is a `Step` at a log offset. The records before that offset keep the clock under which they were stored (`now_at`). So for each
record time passes evenly, and a correction neither shortens nor lengthens a wait.

A single broker is the exception. It cannot tell a clock that is set ahead from a pause of its virtual machine, which stops the steady
clock. The pause is the ordinary case, so waits count that time. Retention does not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import NamedTuple

import msgspec

STEP_BACK_MS = 60_000
"""After a step back of at most this size, store times stand still until the clock catches up."""
JUMP_MS = 100
"""Two clocks agree if they differ by at most this much."""
DRIFT_MS_A_SECOND = 1
"""How fast the group's clock follows a wall clock that agrees with it."""
STEPS_MAX = 64


def stamp_ms(now_ms: int, last_ms: int) -> int:
    """The store time of a record that follows one stored at `last_ms`.

    post: __return__ <= now_ms + 60_000
    post: implies(now_ms >= last_ms - 60_000, __return__ >= last_ms)
    """
    return last_ms if now_ms < last_ms <= now_ms + STEP_BACK_MS else now_ms


class Step(NamedTuple):
    """A jump of the clock by `ms`, made when the log ended at `phy`. It does not count as time that has passed. A step back is negative."""

    phy: int
    ms: int


def sum_after(steps: Iterable[Step], phy: int) -> int:
    """The total size of the steps that were made after the record at `phy` was stored."""
    return sum(step.ms for step in steps if step.phy > phy)


def fitted(steps: Iterable[Step], start: int, end: int) -> tuple[Step, ...]:
    """The steps that matter to a log from `start` to `end`, in order, and at most `STEPS_MAX`.

    Steps beyond `end` are moved to `end`. If there are too many, the smallest ones are merged into a neighbour.
    """
    sizes: dict[int, int] = {}
    for phy, ms in sorted(steps):
        sizes[min(phy, end)] = sizes.get(min(phy, end), 0) + ms
    kept = [Step(phy, ms) for phy, ms in sizes.items() if phy > start and ms]
    while len(kept) > STEPS_MAX:
        smallest = min(range(1, len(kept) - 1), key=lambda at: abs(kept[at].ms))
        ms = kept.pop(smallest).ms
        neighbour = smallest if ms > 0 else smallest - 1  # the records between the two become younger, never older
        kept[neighbour] = Step(kept[neighbour].phy, kept[neighbour].ms + ms)
    return tuple(kept)


class Corrections(msgspec.Struct, frozen=True):
    """The corrections that the group's masters have made to its clock.

    `count` and `total_ms` cover the group's whole life. With them a broker converts a time that was read before a correction.
    """

    count: int = 0
    total_ms: int = 0
    steps: tuple[Step, ...] = ()
    alone: bool = False
    """Whether a single broker has treated a step ahead as a pause. Then no step makes a wait longer than its record says."""


class GroupClock:
    """The steady clock plus an offset, and the steps that relate older records to it. It begins at the time of the wall clock."""

    def __init__(self, wall_ms: Callable[[], int], steady_s: Callable[[], float]) -> None:
        self._wall_ms = wall_ms
        self._steady_s = steady_s
        self.corrections = Corrections()
        self.doubt: Step | None = None
        """After a reboot: the length of the outage, which only this machine's wall clock has measured. No wait counts it yet."""
        self.stops: tuple[Step, ...] = ()
        """The times for which this broker was stopped. Retention does not count them."""
        self.on_skew: Callable[[], None] = lambda: None
        """Called when the wall clock was set."""
        self._reported_skew_ms = 0
        self.set(wall_ms())

    def set(self, now_ms: int) -> None:
        """Let the clock show `now_ms` now. This records no step."""
        self._drifted_s = self._steady_s()
        self._ahead_ms = now_ms - int(self._drifted_s * 1000)
        self._reported_skew_ms = 0

    def now_ms(self) -> int:
        """The group's time. While the wall clock agrees, it is exactly that clock's time.

        Otherwise it is the time by the steady clock, and each new difference is reported once through `on_skew`.
        """
        wall_ms = self._wall_ms()
        steady_s = self._steady_s()
        skew_ms = wall_ms - self._ahead_ms - int(steady_s * 1000)
        if -JUMP_MS <= skew_ms <= JUMP_MS:
            # Follow the wall clock slowly. Otherwise the normal drift between the two clocks would add up, and look like a jump.
            if steady_s >= self._drifted_s + 1:
                most_ms = int(steady_s - self._drifted_s) * DRIFT_MS_A_SECOND
                self._ahead_ms += max(-most_ms, min(skew_ms, most_ms))
                self._drifted_s = steady_s
            self._reported_skew_ms = 0
            return wall_ms
        if abs(skew_ms - self._reported_skew_ms) > JUMP_MS:
            self._reported_skew_ms = skew_ms
            self.on_skew()
        return wall_ms - skew_ms

    def skew_ms(self) -> int:
        """How far the wall clock is ahead of the group's. 0 if they agree."""
        # Two readings, because a process that is paused between the two clocks would see its pause as a skew.
        skew_ms = min((self._wall_ms() - self.now_ms() for _ in range(2)), key=abs)
        return skew_ms if abs(skew_ms) > JUMP_MS else 0

    @property
    def steps(self) -> tuple[Step, ...]:
        """The steps of the corrections, and the outage that is in doubt."""
        return self.corrections.steps if self.doubt is None else (*self.corrections.steps, self.doubt)

    def lead_ms(self, phy: int, ahead_ms: int = 0) -> int:
        """Return how far the clock of the record at `phy` is ahead of the group's clock. The record's wait is measured by that clock.

        `ahead_ms` is how far it was ahead when the record was stored.
        """
        lead_ms = ahead_ms - sum_after(self.corrections.steps, phy)
        if self.corrections.alone:
            lead_ms = max(0, lead_ms)
        return lead_ms if self.doubt is None else lead_ms - sum_after([self.doubt], phy)

    def now_at(self, phy: int, ahead_ms: int = 0) -> int:
        """Return the present time by the clock of the record at `phy` (see `lead_ms`)."""
        return self.now_ms() + self.lead_ms(phy, ahead_ms)

    def next_step(self, phy: int) -> float:
        """The log offset up to which the records share their clock with the one at `phy`."""
        return min((step.phy for step in self.steps if step.phy > phy), default=inf)

    def corrected(self, phy: int, ms: int) -> int:
        """A time in the record at `phy`, as the present clock would have shown it."""
        return ms + sum_after(self.steps, phy)

    def ages_from(self, phy: int, stored_ms: int) -> int:
        """The time from which retention counts the age of the record at `phy`."""
        return stored_ms + sum_after(self.corrections.steps, phy) + sum_after(self.stops, phy)
