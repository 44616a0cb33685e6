"""The history checker's record of the copies that each SEND_OK promised, and whether later faults allow their loss.

The rules for that are those of the page `loss`. A *debt* is its `Owed`: the promised copies of one message.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import replace

from trmq_specs.history import BrokerStarted, LogCorrupted, NodeStopped, SendAnswered
from trmq_specs.loss import TAKES_ALL, TAKES_CACHE, Fault, Owed, after, promise, promised_copies

from .cluster import Cluster
from .queues import Queue


class Cohort:
    """The messages that one master answered with SEND_OK between two faults.

    They differ only in age and place, and older ones are safer. So those that must survive are a prefix of `ids`.
    """

    __slots__ = ("debt", "ends", "ids", "index", "times")

    def __init__(self, debt: Owed, index: int) -> None:
        self.debt = debt  # that of the first message
        self.index = index  # the number of the group's earlier faults, which cannot harm these messages
        self.times: list[float] = []  # when each of the `ids` was answered, in ascending order
        self.ids: list[str] = []
        self.ends: dict[float, int] = {}
        """For each of the `times`, where its last record ends in the log."""

    def at(self, at: float) -> Owed:
        """The promised copies of the message that was answered at this time."""
        return replace(self.debt, told=replace(self.debt.told, at=at, end=self.ends[at]))

    def stands(self, at: float, faults: list[tuple[Fault, str]]) -> bool:
        """Whether the message that was answered at this time must still be readable. `faults` has all faults of its broker group."""
        return promise(self.at(at), faults[self.index :])

    def standing(self, faults: list[tuple[Fault, str]]) -> int:
        """How many of the messages, oldest first, must still be readable."""
        if not self.times or self.stands(self.times[-1], faults):
            return len(self.times)
        return bisect_left(self.times, True, key=lambda at: not self.stands(at, faults))


class Promises:
    """The acknowledged messages. They form cohorts, so that the rules of `loss` do not run once per message."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.debts: dict[tuple[str, str], tuple[Cohort, float]] = {}  # (id, broker group) → the cohort and time of its last SEND_OK
        self.debts_by_place: dict[tuple[str, Queue, int], tuple[Cohort, float]] = {}  # the same for (id, queue, offset)
        self.cohorts: list[Cohort] = []
        self.current: dict[tuple[str, bool], Cohort] = {}  # (master, waited) → the cohort that its next SEND_OK joins
        self.current_as_of = 0  # `current` is valid while the cluster's `fault_count` has this value

    def add(self, told: SendAnswered, master: BrokerStarted, waited: bool, index: int | None = None) -> None:
        """Record the copies that a SEND_OK promises. `waited` is False for a send with WAIT=false.

        `index` is the number of the group's faults before the send, if more have come since. None: only future faults count.
        """
        if self.current_as_of != self.cluster.fault_count:
            self.current_as_of = self.cluster.fault_count
            self.current = {}
        copies = self.cluster.copies.of(told)
        # A message gets a cohort of its own if `index` is given, or if a fault has hit a slave that had already reported it.
        cohort = self.current.get((master.node, waited)) if index is None and not copies else None
        if cohort is None:
            slaves = [one for one in self.cluster.serving.values() if one.group == master.group and one.role == "SLAVE"]
            debt = promised_copies(told, master, waited, slaves, copies)
            cohort = Cohort(debt, len(self.cluster.faults.get(master.group, ())) if index is None else index)
            self.cohorts.append(cohort)
            if index is None and not copies:
                self.current[master.node, waited] = cohort
        cohort.times.append(told.at)
        cohort.ends[told.at] = max(told.end, cohort.ends.get(told.at, 0))
        cohort.ids.append(told.id)
        self.debts[told.id, master.group] = (cohort, told.at)

    def excused(self, id: str, queue: Queue, offset: int, since: int, *, everywhere: bool = False, later: bool = False) -> bool:
        """Whether `id` may now be missing from `offset` of `queue` at the master (or `everywhere`).

        `since` is the number of faults before it was seen there. `later`: the broker made this copy, so no SEND_OK covers it. A message
        that was sent twice has two answers, each for its own position.
        """
        faults = self.cluster.faults.get(queue.group, [])
        debt = None if later else self.debts_by_place.get((id, queue, offset)) or self._debt_as_of(id, queue.group, since)
        if debt is not None:
            left = after(debt[0].at(debt[1]), faults[debt[0].index :])
            return left.may_be_lost if everywhere else left.own_gone
        # No SEND_OK covers this copy. Any fault that can destroy records excuses its loss.
        return any(
            isinstance(fault, LogCorrupted)
            or fault in self.cluster.takeovers
            or (isinstance(fault, NodeStopped) and fault.how in TAKES_CACHE | TAKES_ALL)
            for fault, _ in faults[since:]
        )

    def _debt_as_of(self, id: str, group: str, faults: int) -> tuple[Cohort, float] | None:
        """The cohort and time of the message's SEND_OK, if at most this number of `faults` came before it.

        A SEND_OK that came after further faults answered a retry. It promises nothing for a copy that was seen before them.
        """
        debt = self.debts.get((id, group))
        return debt if debt is not None and debt[0].index <= faults else None
