"""`Roster`: all broker groups, also those that are down, put together from the answers of the name servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from trmq.host import Address
from trmq.wire.bodies.route import BrokerData, ProxyFacts
from trmq.wire.roster import RosterEntry

from .routes import MASTER, TopicRoute


class Listing(NamedTuple):
    """What one name server knows. A group whose brokers are all down has no addresses."""

    address: Address
    groups: Mapping[str, BrokerData]
    entries: Mapping[str, RosterEntry]
    proxy: ProxyFacts | None = None
    checks_users: bool = False
    """This name server takes changes only from servers and the operator."""


def known_groups(listings: Sequence[Listing]) -> dict[str, BrokerData]:
    """Each group by its name, as the name server with its latest generation and its most brokers lists it."""
    listed = [entry for listing in listings for entry in listing.groups.items()]
    return dict(sorted(listed, key=lambda entry: (entry[1].generation, len(entry[1].broker_addrs))))


class Roster:
    """The merged listings of the name servers. The first of the `listings` is from the name server that gives the routes."""

    def __init__(self, listings: Sequence[Listing]) -> None:
        self._listings = listings
        self.groups: dict[str, BrokerData] = {}
        """Each broker group, from the first listing with its latest generation. Among those, a listing with addresses is preferred."""
        for listing in listings:
            for name, group in listing.groups.items():
                known = self.groups.setdefault(name, group)
                if group.generation > known.generation or (group.generation == known.generation and not known.broker_addrs):
                    self.groups[name] = group

    def hidden(self, name: str) -> dict[str, int]:
        """Address -> broker id, for a group's standbys and its brokers of earlier generations. A stale name server lists the latter."""
        present = self.groups[name]
        found = dict[str, int]()
        for group in (one.groups[name] for one in reversed(self._listings) if name in one.groups and one.proxy is None):
            found |= group.trmq_hidden or {}
            if group.generation < present.generation:
                found |= {address: member for member, address in group.broker_addrs.items()}
        return {address: member for address, member in found.items() if address not in present.broker_addrs.values()}

    def own_addresses(self) -> dict[str, str] | None:
        """For each address at a proxy: the address that its broker has registered. None unless a proxy gives the routes."""
        if self._listings[0].proxy is None:
            return None
        return {shown: own for one in reversed(self._listings) if one.proxy for shown, own in one.proxy.own_addresses.items()}

    def unrouted(self, route: TopicRoute) -> list[str]:
        """The groups that have the route's topic, or may have it, and whose master the routes lack."""
        homes = self.homes(route.topic)
        clusters = {self.groups[name].cluster for name in (*route.brokers, *homes) if name in self.groups}

        def may_have(name: str) -> bool:
            """A group with unknown topics counts only in the clusters that have the topic."""
            return not self._with_topics(name) and (not clusters or self.groups[name].cluster in clusters)

        return [name for name in self.masterless() if name in homes or may_have(name)]

    def with_master(self) -> set[str]:
        return {name for name, group in self._listings[0].groups.items() if MASTER in group.broker_addrs}

    def masterless(self) -> list[str]:
        """The groups whose master the routes lack."""
        return sorted(self.groups.keys() - self.with_master())

    def homes(self, topic: str) -> set[str]:
        """The groups whose entries name the topic."""
        return {name for name in self.groups if any(entry.queues_of(topic) is not None for entry in self._with_topics(name))}

    def down(self) -> list[str]:
        """The groups whose brokers are all down."""
        return sorted(name for name, group in self.groups.items() if not group.broker_addrs)

    def only_known_at(self, name: str) -> list[Address]:
        """The name servers that know a group. Empty if all do."""
        knowing = [listing.address for listing in self._listings if name in listing.groups]
        return knowing if len(knowing) < len(self._listings) else []

    def without_entry(self) -> list[tuple[Address, str]]:
        """The running groups that a name server would forget, each with that server."""
        running = [name for name, group in self.groups.items() if group.broker_addrs]
        return [(one.address, name) for one in self._listings for name in running if name in one.groups and name not in one.entries]

    def write_queues(self, name: str, topic: str) -> int | None:
        """The number of the topic's queues that take sends in a group. None if it is unknown, or if the name servers disagree."""
        counts = {entry.queues_of(topic) or 0 for entry in self._with_topics(name)}
        return counts.pop() if len(counts) == 1 else None

    def has_unfinished(self, name: str) -> bool | None:
        """Whether a broker group has messages that an application still has to get, by its entries. None if that is unknown."""
        told = {entry.unfinished for entry in self._entries(name)}
        if True in told:
            return True
        return False if told == {False} else None

    def _with_topics(self, name: str) -> list[RosterEntry]:
        """The group's entries from the name servers that know its topics."""
        return [entry for entry in self._entries(name) if entry.knows_topics]

    def _entries(self, name: str) -> list[RosterEntry]:
        return [listing.entries[name] for listing in self._listings if name in listing.entries]
