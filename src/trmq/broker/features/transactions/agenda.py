"""`Agenda`: the transactions that have stayed open for some seconds, and when the broker asks about each.

They may stay open for days, so a look at one needs no read of its record. No Trio; times are seconds of a clock that does not jump.
"""

from __future__ import annotations

from collections import Counter
from heapq import heappop, heappush
from itertools import count
from math import inf

import attrs

from trmq.config import BrokerConfig

STEADY_CHECKS = 15
"""So many checks follow each other at `transactionCheckInterval`. Apache's broker gives up after them."""
GROWTH = 1.25
"""Each later pause is this much longer. So a message is late by at most a quarter of the time for which its checker could not answer."""
PAUSE_MAX_S = 3600.0
GROWTHS_MAX = 100
"""After so many, an interval of 1 ms has grown beyond `PAUSE_MAX_S`. The limit keeps the power from overflowing."""


def pause_s(config: BrokerConfig, checks: int) -> float:
    """The pause after this many checks. It does not grow under `transactionCheckMax`, whose operator has chosen a time for all checks."""
    interval_s = config.transaction_check_interval / 1000
    if config.transaction_check_max or checks < STEADY_CHECKS:
        return interval_s
    grown_s = interval_s * GROWTH ** min(checks + 1 - STEADY_CHECKS, GROWTHS_MAX)
    return max(interval_s, min(grown_s, PAUSE_MAX_S))


@attrs.define(eq=False, weakref_slot=False)
class Undecided:
    """An open transaction. `offset` and `phy` name its half message, or the latest copy of that."""

    offset: int
    phy: int
    size: int
    group: str
    topic: str
    began_ms: int
    """When its first half message was stored, by the group's clock."""
    checks: int
    due: float
    """The time of its next check."""
    is_overdue: bool = False
    """Its first check has been due."""
    look_at: float = inf
    """When `Agenda.take_due` returns it. It is `inf` during a look, and for an orphan."""


class Agenda:
    """The open transactions that the broker has looked at, by the queue offset of their half messages.

    Each one has a planned look, or is being looked at, or is an *orphan*: its check is due, but no producer of its group can be asked.
    `counts` is the number of entries and claims of each producer group, and `bytes` is the sum of the entries' sizes.
    """

    def __init__(self) -> None:
        self.entries: dict[int, Undecided] = {}
        self.counts = Counter[str]()
        self.bytes = 0
        self.orphans: dict[str, dict[Undecided, None]] = {}
        """By producer group."""
        self.oldest: Undecided | None = None
        """The overdue transaction that began first. It may have ended: then the checker looks for the next one."""
        self._claims: dict[int, str] = {}
        self._looks: list[tuple[float, int, Undecided]] = []  # a heap; an item is void if its time is not the entry's `look_at`
        self._order = count()

    def __contains__(self, one: Undecided) -> bool:
        return self.entries.get(one.offset) is one

    def claim(self, offset: int, group: str) -> None:
        """Count the half message at this queue offset for its producer group already before its first look."""
        self.drop(offset)
        self._claims[offset] = group
        self.counts[group] += 1

    def add(self, one: Undecided) -> None:
        self.drop(one.offset)
        self.entries[one.offset] = one
        self.counts[one.group] += 1
        self.bytes += one.size

    def move(self, offset: int, to: int, phy: int) -> None:
        """Note that a copy at queue offset `to` and log offset `phy` has replaced a half message. Its times stay."""
        self.drop(to)  # the claim of a half message that the log has refused
        if (one := self.entries.pop(offset, None)) is not None:
            one.offset = to
            one.phy = phy
            self.entries[to] = one

    def drop(self, offset: int) -> None:
        """Forget the transaction whose half message has this queue offset, if there is one."""
        group = self._claims.pop(offset, None)
        if (one := self.entries.pop(offset, None)) is not None:
            group = one.group
            one.look_at = inf
            self.bytes -= one.size
            self._adopt(one)
        if group is not None:
            self.counts[group] -= 1
            if not self.counts[group]:
                del self.counts[group]

    def note_overdue(self, one: Undecided) -> None:
        one.is_overdue = True
        if self.oldest is None or one.began_ms < self.oldest.began_ms:
            self.oldest = one

    # --- times

    def plan(self, one: Undecided, at: float) -> None:
        """Have `take_due` return this transaction at the time `at`, unless it has ended. This replaces an earlier plan."""
        if one in self:
            self._adopt(one)
            one.look_at = at
            heappush(self._looks, (at, next(self._order), one))

    def wait_for_producer(self, one: Undecided) -> None:
        """Make a transaction an orphan, until the next `plan`."""
        self.orphans.setdefault(one.group, {})[one] = None

    def _adopt(self, one: Undecided) -> None:
        """Remove a transaction from the orphans, if it is one."""
        if (of_group := self.orphans.get(one.group)) is not None:
            of_group.pop(one, None)
            if not of_group:
                del self.orphans[one.group]

    @property
    def next_due(self) -> float:
        return self._looks[0][0] if self._looks else inf

    def take_due(self) -> Undecided | None:
        """Take the look that is planned for `next_due`. Returns None if it is void."""
        at, _, one = heappop(self._looks)
        if one.look_at != at:
            return None
        one.look_at = inf
        return one
