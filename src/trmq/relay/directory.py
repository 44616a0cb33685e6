"""`Directory`: where each broker is, from the reports of the name servers.

Name servers do not talk to each other, and their answers carry no epoch. So the latest *change* decides who the master is. A name server
that is cut off from the brokers then cannot hold the proxy at a former master, or bring it back there.

A forced switch is no such change: the former master may still run. `Watch` leaves the groups of earlier generations out of its reports.

A group is *without a master* when a name server has removed the master, and none lists another. A name server that restarts has removed
nothing: its empty table changes no connection. For `election_s`, new connections wait for a master. Then the master's port leads to a
slave, which serves consumers, and refuses sends at once, so that producers turn to other groups.
"""

from __future__ import annotations

from collections.abc import KeysView, Mapping
from enum import Enum, auto

import attrs

from trmq.common import client_times
from trmq.host import Address
from trmq.route.views import MASTER_ID

ELECTION_S = client_times.master_wait_s()
"""The default of `election_s`."""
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
    """The group is without a master. The connection waits for the next one, and does not dial meanwhile."""


@attrs.define
class Group:
    """What the proxy believes about one broker group. `slaves` has their addresses by broker id."""

    election_s: float
    master: str = ""
    """The present master, or else the last one."""
    slaves: dict[int, str] = attrs.Factory(dict)
    lost_at: float | None = None
    """Since when the group is without a master. None while it has one."""
    replaced: set[str] = attrs.Factory(set)
    """Former masters that a name server still lists."""
    unlisted_at: float | None = None
    """Since when the name servers answer without this group."""
    is_switched: bool = False
    """The proxy has seen a forced switch. A broker that is no longer listed may then be a master of the former voters."""

    def awaits_election(self, now: float) -> bool:
        return self.lost_at is not None and now < self.lost_at + self.election_s

    def takes_sends(self, now: float) -> bool:
        """Whether the group has a master, or may still get one in time."""
        return self.lost_at is None or self.awaits_election(now)

    def patience(self, broker_id: int, now: float) -> Patience:
        if broker_id != MASTER_ID or not self.takes_sends(now):
            return Patience.NONE
        return Patience.FOR_ELECTION if self.awaits_election(now) else Patience.AFTER_FAILURE

    def stand_in(self, now: float) -> str:
        """The address of the slave to which the master's port leads, after no master was elected in time. Otherwise it is empty."""
        return self.slaves[min(self.slaves)] if self.slaves and not self.takes_sends(now) else ""

    def addresses(self, now: float) -> dict[int, str]:
        """Where the port of each broker id leads. The master's is "" while nobody is known for it."""
        return {MASTER_ID: self.stand_in(now) or self.master, **self.slaves}

    def shadows(self, now: float) -> frozenset[int]:
        """The ids of the slaves to which the master's port leads."""
        at_master_port = self.addresses(now)[MASTER_ID]
        return frozenset(id for id, address in self.slaves.items() if address == at_master_port)

    def is_gone(self, now: float) -> bool:
        """Whether the name servers have removed all its brokers."""
        return self.unlisted_at is not None and not self.takes_sends(now)


@attrs.define
class Directory:
    """Merges the reports of all name servers into one `Group` for each broker group. It does no I/O."""

    election_s: float = ELECTION_S
    groups: dict[str, Group] = attrs.Factory(dict)
    _reports: dict[Address, Report] = attrs.Factory(dict)
    _groups_at: dict[str, set[str]] = attrs.Factory(dict)
    """The groups under which each address is listed."""

    @property
    def servers(self) -> KeysView[Address]:
        """The name servers that answer."""
        return self._reports.keys()

    def report(self, server: Address, report: Report, now: float) -> None:
        """Take a name server's latest report, and update all groups. Forgets a group that has been unlisted for `FORGET_S`."""
        before = self._reports.get(server)
        self._reports[server] = report
        self._groups_at = {}
        for name, addresses in (entry for one in self._reports.values() for entry in one.items()):
            for address in addresses.values():
                self._groups_at.setdefault(address, set()).add(name)
            if addresses and name not in self.groups:
                self.groups[name] = Group(self.election_s, lost_at=now)
        for name, group in list(self.groups.items()):
            # A name server's first report shows no change, so it is compared with itself.
            was, is_now = (_master(one, name) for one in (report if before is None else before, report))
            self._update(name, group, now, arrived=is_now if is_now != was else "", removed=bool(was) and not is_now)
            if group.unlisted_at is not None and now > group.unlisted_at + FORGET_S:
                del self.groups[name]

    def begin_generation(self, name: str, now: float) -> None:
        """Forget all brokers of this group that were reported so far, because a forced switch has replaced them."""
        self._reports = {server: {**report, name: {}} for server, report in self._reports.items()}
        if name in self.groups:
            self.groups[name] = Group(self.election_s, lost_at=now, is_switched=True)

    def _update(self, name: str, group: Group, now: float, *, arrived: str, removed: bool) -> None:
        """Choose a group's master and slaves after a report.

        `arrived` is the master that this report newly lists, or "". `removed` says that the report has dropped a master, and lists no
        other.
        """
        listed = [report[name] for report in self._reports.values() if report.get(name)]
        group.replaced &= set(self._masters(name))
        if arrived:
            group.replaced = set(self._masters(name)) - {arrived}
        elif not group.takes_sends(now):  # no successor has come, so a name server that lists another master may be right after all
            group.replaced.clear()
        if masters := self._candidates(name):
            group.master = arrived or (group.master if group.master in masters else masters[0])
            group.lost_at = None
        elif removed and group.lost_at is None:
            group.lost_at = now
        if listed or group.unlisted_at is None:
            group.unlisted_at = None if listed else now
        if listed or removed:
            # A name server that lags behind may still list the new master as a slave.
            present_master = group.master if group.lost_at is None else ""
            slaves = {id: address for one in listed for id, address in one.items() if id != MASTER_ID and address != present_master}
            group.slaves = dict(sorted(slaves.items()))

    def _masters(self, name: str) -> list[str]:
        return [master for report in self._reports.values() if (master := _master(report, name))]

    def _candidates(self, name: str) -> list[str]:
        """The masters that name servers list for this group, except those that are known to be replaced."""
        return [master for master in self._masters(name) if master not in self.groups[name].replaced]

    def is_of_another_group(self, name: str, address: str) -> bool:
        """Whether the name servers list `address` only under other groups. A pod of another group may get the address that a broker had."""
        return name not in self._groups_at.get(address, (name,))

    def server_lost(self, server: Address) -> None:
        """Drop the report of a name server that does not answer. The groups stay as they are, until a name server reports."""
        self._reports.pop(server, None)

    def unreachable(self, name: str, address: str, now: float) -> None:
        """Note that a connection to this broker has failed. If it is the master, choose another listed master.

        If no name server lists any, the group is without a master. The failure tells of a change that the proxy has not seen, because the
        proxy or a name server has started since.
        """
        group = self.groups.get(name)
        if group is None or group.master != address or group.lost_at is not None:
            return
        masters = self._candidates(name)
        if others := [master for master in masters if master != address]:
            group.master = others[0]
            group.replaced.add(address)
        elif not masters:
            group.lost_at = now

    def refused(self, name: str, address: str, successor: str = "") -> bool:
        """Note that this broker has said that it is not the master. Returns whether a name server lists another, which now gets its turn.

        A proxy that starts while the name servers disagree has seen no change to go by. The broker stays a candidate, because the true
        master also refuses for a moment, for example without its lease. `successor` has said that it accepts sends, so it gets the turn if
        it is still listed.
        """
        group = self.groups.get(name)
        if group is None or group.master != address or group.lost_at is not None:
            return False
        masters = sorted({address, *self._candidates(name)})
        group.master = successor if successor in masters else masters[(masters.index(address) + 1) % len(masters)]
        return group.master != address

    def other_masters(self, name: str, address: str) -> list[str]:
        """If this broker is the chosen master of the group, return the other brokers that name servers list as its master."""
        group = self.groups.get(name)
        if group is None or group.master != address:
            return []
        return [master for master in self._candidates(name) if master != address]

    def last_loss(self) -> float:
        """The latest time at which one of the groups without a master lost it."""
        return max((group.lost_at for group in self.groups.values() if group.lost_at is not None), default=float("-inf"))


def _master(report: Report, name: str) -> str:
    return report.get(name, {}).get(MASTER_ID, "")
