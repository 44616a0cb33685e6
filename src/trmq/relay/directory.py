"""`Directory`: where each broker is, from the reports of the name servers.

Name servers do not talk to each other, and their answers carry no epoch. So the latest *change* decides who the master is. A name server
that is cut off from the brokers then cannot hold the proxy at a former master.

A group is *without a master* when a name server has removed the master, and none lists another. A name server that restarts has removed
nothing: its empty table changes no connection. For `ELECTION_S`, new connections wait for a master. Then the master's port leads to a
slave, which serves consumers, and refuses sends at once, so that producers turn to other groups.
"""

from __future__ import annotations

from collections.abc import KeysView, Mapping
from enum import Enum, auto

import attrs

from trmq.host import Address

MASTER_ID = 0
ELECTION_S = 2.5
"""Java's default timeout of 3 s then leaves a try at another group."""
FORGET_S = 600.0
"""A group that no name server lists keeps its ports for this long."""
Report = Mapping[str, Mapping[int, str]]
"""One name server's addresses, by group and broker id."""


class Patience(Enum):
    """Whether a new connection waits for its broker."""

    NONE = auto()
    AFTER_FAILURE = auto()
    """A master that cannot be reached may just have died, and have a successor in a moment."""
    FOR_ELECTION = auto()


@attrs.define
class Group:
    listed_at: float
    master: str = ""
    """The present master, or else the last one."""
    slaves: dict[int, str] = attrs.Factory(dict)
    lost_at: float | None = None
    """Since when it is without a master."""

    def awaits_election(self, now: float) -> bool:
        return self.lost_at is not None and now < self.lost_at + ELECTION_S

    def takes_sends(self, now: float) -> bool:
        return self.lost_at is None or self.awaits_election(now)

    def patience(self, broker_id: int, now: float) -> Patience:
        if broker_id != MASTER_ID or not self.takes_sends(now):
            return Patience.NONE
        return Patience.FOR_ELECTION if self.awaits_election(now) else Patience.AFTER_FAILURE

    def addresses(self, now: float) -> dict[int, str]:
        """Where the port of each broker id leads. The master's is "" while nobody is known for it."""
        stand_in = self.slaves[min(self.slaves)] if self.slaves and not self.takes_sends(now) else ""
        return {MASTER_ID: stand_in or self.master, **self.slaves}


@attrs.define
class Directory:
    groups: dict[str, Group] = attrs.Factory(dict)
    _reports: dict[Address, Report] = attrs.Factory(dict)

    @property
    def servers(self) -> KeysView[Address]:
        """The name servers that answer."""
        return self._reports.keys()

    def report(self, server: Address, report: Report, now: float) -> None:
        before, self._reports[server] = self._reports.get(server), report
        for name, addresses in report.items():
            if addresses and name not in self.groups:
                self.groups[name] = Group(listed_at=now, lost_at=now)
        for name, group in list(self.groups.items()):
            was, is_now = (_master(one, name) for one in (report if before is None else before, report))
            self._update(name, group, now, arrived=is_now if is_now != was else "", removed=bool(was) and not is_now)
            if now > group.listed_at + FORGET_S:
                del self.groups[name]

    def _update(self, name: str, group: Group, now: float, *, arrived: str, removed: bool) -> None:
        listed = [report[name] for report in self._reports.values() if report.get(name)]
        if masters := self._masters(name):
            group.master, group.lost_at = arrived or (group.master if group.master in masters else masters[0]), None
        elif removed and group.lost_at is None:
            group.lost_at = now
        if listed:
            group.listed_at = now
        if listed or removed:
            # A name server that lags behind may still list the new master as a slave.
            present_master = group.master if masters else ""
            slaves = {id: address for one in listed for id, address in one.items() if id != MASTER_ID and address != present_master}
            group.slaves = dict(sorted(slaves.items()))

    def _masters(self, name: str) -> list[str]:
        return [master for report in self._reports.values() if (master := _master(report, name))]

    def server_lost(self, server: Address) -> None:
        """The groups stay as they are, until a name server reports."""
        self._reports.pop(server, None)

    def unreachable(self, name: str, address: str, now: float) -> None:
        """A connection to this broker failed. That tells of a master that died while the name servers restarted."""
        group = self.groups.get(name)
        if group is not None and group.master == address and group.lost_at is None and not self._masters(name):
            group.lost_at = now

    def last_loss(self) -> float:
        """The latest time at which one of the groups without a master lost it."""
        return max((group.lost_at for group in self.groups.values() if group.lost_at is not None), default=float("-inf"))


def _master(report: Report, name: str) -> str:
    return report.get(name, {}).get(MASTER_ID, "")
