"""Quorums: how much of the master's log a set of replicas holds.

A replica holds a record if it is the master, or a slave that reported an offset at or beyond the record's end. Only distinct slaves count.
An identified slave counts once, under its broker id. Unidentified peers (Apache's slaves) count by ip, as far as the name servers know
slaves for them: those registered at that ip, or one registered at an ip without a connection (a machine may have several ips).

If one peer of an ip may count, the highest report counts. If several may count and more are connected, the lowest reports count. So one
slave with two connections never counts as two. A master without name servers counts one peer for each ip.

Offsets are log offsets, and ends are exclusive.
Source: ref:ha#2.2; `CommitLog#calcNeedAckNums`, `GroupTransferService`; ref:design#D5.
Upholds P-ACK-1, P-ACK-2, P-ACK-6, P-ACK-7.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

ALL = 0
"""The size of a quorum that stands for `inSyncReplicas=all`."""
EVERYTHING = (1 << 63) - 1
"""An offset beyond the end of any log. It means "no limit"."""


class TooFewCopies(str):
    """A refusal because too few replicas are in sync. Apache answers it with another code than other refusals."""

    __slots__ = ()

    def __new__(cls, reason: str) -> TooFewCopies:
        return super().__new__(cls, f"IN_SYNC_REPLICAS_NOT_ENOUGH: {reason}")


class Quorum(NamedTuple):
    """The replicas that must hold a record: `size` of them, the master included. With `among` only the slaves with these broker ids count.

    "Any slave" is `Quorum(2)`, "two of 1, 2, 3" is `Quorum(3, {1, 2, 3})`, and "both 1 and 2" is `Quorum(3, {1, 2})`.
    """

    size: int
    among: frozenset[int] | None = None


MASTER_ONLY = Quorum(1)


def needed(registered: int) -> int:
    """How many replicas a record needs under `inSyncReplicas=all`, the master included. `registered` counts the group's slaves.

    pre: registered >= 0
    post: __return__ > registered and __return__ >= 2
    """
    assert registered >= 0
    return max(2, 1 + registered)


def lowered(need: int, in_sync: int, minimum: int) -> int:
    """Lower `need` to the number of replicas in sync, but not below minInSyncReplicas (enableAutoInSyncReplicas).

    pre: need >= 1 and in_sync >= 1 and minimum >= 1
    post: __return__ >= min(need, minimum)
    post: __return__ <= max(need, minimum)
    """
    return max(min(need, in_sync), minimum)


def held(acks: Sequence[int], need: int) -> int:
    """The offset up to which `need` replicas hold the log, the master included. -1 if there are too few slaves.

    pre: 1 <= need <= 4 and len(acks) <= 3
    post: implies(need >= 2 and len(acks) >= need - 1, sum(1 for a in acks if a >= __return__) >= need - 1)
    post: implies(need >= 2 and len(acks) < need - 1, __return__ == -1)
    """
    if need <= 1:
        return EVERYTHING
    if need == 2:  # the usual deployment takes this path for every message
        return acks[0] if len(acks) == 1 else max(acks, default=-1)
    if len(acks) < need - 1:
        return -1
    return sorted(acks, reverse=True)[need - 2]


def counted(acks: Sequence[int], allowed: int) -> Sequence[int]:
    """Select the reports that count among the unidentified peers of one ip.

    pre: 1 <= allowed <= 3 and len(acks) <= 3
    post: len(__return__) <= allowed
    """
    assert allowed >= 1
    if len(acks) <= allowed:
        return acks
    if allowed == 1:
        return [max(acks)]
    return sorted(acks)[:allowed]


class Replicas:
    """A master's table of the last report of each connected slave. It computes how much of the log a quorum holds.

    An offset of -1 means that the slave has not reported yet.
    """

    __slots__ = ("_left_at", "_marks", "_registered", "identified", "settled", "standbys", "unidentified")

    def __init__(self) -> None:
        self.identified: dict[int, int] = {}
        """Broker id -> reported offset. It includes the standbys."""
        self.unidentified: dict[str, dict[int, int]] = {}
        """ip -> number of the connection -> reported offset."""
        self._registered: Mapping[str, int] | None = None
        self._marks: list[int] | None = None
        """The cached result of `acks`. Each change sets it to None."""
        self.standbys: frozenset[int] = frozenset()
        """The broker ids of the standbys. A standby counts only in a quorum that names it."""
        self._left_at: dict[int, int] = {}
        """Standby -> its last report before its connection ended."""
        self.settled = -1
        """A report up to this offset changes nothing for sends and consumers. Only a commit rule that knows this raises it."""

    def set_standbys(self, broker_ids: frozenset[int]) -> None:
        self.standbys = broker_ids
        self._marks = None

    def last_ack(self, standby: int, default: int) -> int:
        """A standby's last report, also after its connection has ended."""
        offset = self.identified.get(standby, -1)
        return offset if offset >= 0 else self._left_at.get(standby, default)

    def report(self, broker_id: int | None, ip: str, number: int, offset: int) -> None:
        """Store a slave's reported offset. -1 means that the slave is connected and has not reported yet."""
        if broker_id is not None:
            self.identified[broker_id] = offset
        else:
            self.unidentified.setdefault(ip, {})[number] = offset
        self._marks = None

    def leave(self, broker_id: int | None, ip: str, number: int) -> None:
        """Remove the report of a slave whose connection has ended. A standby's report is kept for `last_ack`."""
        if broker_id is not None:
            if (offset := self.identified.pop(broker_id, -1)) >= 0 and broker_id in self.standbys:
                self._left_at[broker_id] = offset
        elif ip in self.unidentified:
            self.unidentified[ip].pop(number, None)
            if not self.unidentified[ip]:
                del self.unidentified[ip]
        self._marks = None

    def allow(self, registered: Mapping[str, int] | None) -> None:
        """Set the number of registered slaves at each ip, without the identified ones. None means that there is no name server."""
        self._registered = registered
        self._marks = None

    def _allowed(self) -> dict[str, int]:
        """ip -> how many of the unidentified peers there count."""
        if self._registered is None:
            return dict.fromkeys(self.unidentified, 1)
        found = {ip: self._registered.get(ip, 0) for ip in self.unidentified}
        # A machine may have several ips, so a slave may register with one and connect from another. Each slave that is registered at an ip
        # without a connection lets one peer of an unregistered ip count.
        spare = sum(count for ip, count in self._registered.items() if ip not in found)
        for ip in [ip for ip, count in found.items() if not count][:spare]:
            found[ip] = 1
        return found

    def acks(self) -> Sequence[int]:
        """The reported offset of each slave that counts."""
        if self._marks is None:
            self._marks = [offset for broker_id, offset in self.identified.items() if offset >= 0 and broker_id not in self.standbys]
            for ip, count in self._allowed().items() if self.unidentified else ():
                if count:
                    self._marks += counted([offset for offset in self.unidentified[ip].values() if offset >= 0], count)
        return self._marks

    def held(self, quorum: Quorum) -> int:
        """The offset up to which a quorum holds the log, -1 if too few of its slaves are connected."""
        if quorum.among is None:
            return held(self.acks(), quorum.size)
        return held([offset for broker_id, offset in self.identified.items() if broker_id in quorum.among], quorum.size)

    def in_sync(self, max_phy: int, gap_max: int) -> int:
        """The number of replicas that are less than `gap_max` bytes behind the log's end, the master included."""
        return 1 + sum(max_phy - offset < gap_max for offset in self.acks())

    def surplus(self) -> Iterable[tuple[str, int, int]]:
        """(ip, connections, connections that count) for each ip that has too many connections."""
        for ip, allowed in self._allowed().items():
            if len(self.unidentified[ip]) > max(1, allowed):
                yield ip, len(self.unidentified[ip]), allowed

    @property
    def connected(self) -> int:
        """The number of connected slaves that have reported an offset."""
        return len(self.acks())

    @property
    def present(self) -> int:
        """The number of distinct connected slaves, with or without a report."""
        identified = len(self.identified.keys() - self.standbys)
        return identified + sum(min(len(self.unidentified[ip]), allowed) for ip, allowed in self._allowed().items())
