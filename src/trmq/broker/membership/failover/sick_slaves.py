"""`SickSlaves`: the slaves that a master asks for their fitness until they are well. No Trio.

Two kinds of slave are such *suspects*: a former master that has given way, and a member of the SyncStateSet that acknowledges late again
and again.

Under a controller each send waits for each member. So a slave whose disk is clearly slower than the master's stays outside the set, unless
its copy is needed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Set

import attrs

from trmq.broker.services.fitness.rule import WINDOW_S, Ailment, Measures, ailments, cured, reasons

from .comparison import Report

LATE_ACKS = 3
"""A slave becomes a suspect after this many late acks. One that is cut off or paused is late only once."""
FORGET_S = 60.0
"""A slave that has not answered for this long may have been replaced."""


@attrs.define
class Suspect:
    """A slave that may be unfit. `heard_at` is the time of its last report, and `sick_at` when it last seemed sick."""

    heard_at: float
    sick_at: float
    report: Report | None = None
    slows_acks: bool = False
    """Its disk delays the sends that wait for it, and the master's disk does not have that ailment."""


class SickSlaves:
    """The suspects by broker id. `delaying` has the ailments with which a slave slows the sends.

    It lives as long as the store is open, because a slave learns of the former master before it takes over.
    """

    def __init__(self, delaying: Set[Ailment]) -> None:
        self._delaying = delaying
        self._suspects: dict[int, Suspect] = {}
        self._late = Counter[int]()
        self._counts_since = 0.0
        self._late_at: dict[int, int] = {}
        """The offset at which each slave was last found behind."""

    def suspects(self, now: float) -> set[int]:
        """The ids of the suspects. Those that have not answered for `FORGET_S` are forgotten first."""
        self._suspects = {id: one for id, one in self._suspects.items() if now < one.heard_at + FORGET_S}
        return set(self._suspects)

    def slowing_acks(self) -> set[int]:
        return {id for id, one in self._suspects.items() if one.slows_acks}

    def reasons(self) -> dict[str, str]:
        """For the operator: the ailments of each suspect that has reported any, by its address."""
        found = {one.report.address: reasons(one.report.measures) for one in self._suspects.values() if one.report}
        return {address: "; ".join(texts.values()) for address, texts in found.items() if texts}

    def note_acks(self, acks: Mapping[int, int], due: int, now: float) -> None:
        """Count the slaves whose ack is below the log offset `due`, which they have had ample time to reach.

        A slave that stays at the same offset counts once. The counts begin again every `FORGET_S`.
        """
        if now > self._counts_since + FORGET_S:
            self._late = Counter()
            self._counts_since = now
        for id, ack in acks.items():
            if 0 <= ack < due and self._late_at.get(id) != ack:
                self._late_at[id] = ack
                self._late[id] += 1
                if self._late[id] % LATE_ACKS == 0:
                    self._suspects.setdefault(id, Suspect(now, now))

    def note_report(self, id: int, report: Report, own: Measures, now: float) -> None:
        """Judge a slave by its report and this broker's `own` measures. It stays a suspect until it has been well for `WINDOW_S`."""
        suspect = self._suspects.setdefault(id, Suspect(now, now))
        theirs = report.measures
        suspect.report = report
        suspect.heard_at = now
        if cured(theirs, own) & self._delaying:
            suspect.slows_acks = True
        elif ailments(own) & self._delaying or (theirs.is_probed and not any(one.usual_late_s for one in theirs.timings.values())):
            suspect.slows_acks = False
        if suspect.slows_acks or reasons(theirs):
            suspect.sick_at = now
        elif now > suspect.sick_at + WINDOW_S:
            del self._suspects[id]
