"""`Roster`: all broker groups, also those that are down, put together from the answers of the name servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from trmq.wire.bodies.route import BrokerData
from trmq.wire.roster import RosterEntry

from .routes import MASTER


class Listing(NamedTuple):
    """What one name server knows. A group whose brokers are all down has no addresses."""

    groups: Mapping[str, BrokerData]
    entries: Mapping[str, RosterEntry]


class Roster:
    """The first of the `listings` is from the name server that gives the routes."""

    def __init__(self, listings: Sequence[Listing]) -> None:
        self._listings = listings
        self.groups: dict[str, BrokerData] = {}
        for listing in listings:
            for name, group in listing.groups.items():
                if name not in self.groups or not self.groups[name].broker_addrs:
                    self.groups[name] = group

    def unrouted(self, topic: str) -> list[str]:
        """The groups that have the topic, or may have it, and whose master the routes lack."""
        routed = {name for name, group in self._listings[0].groups.items() if MASTER in group.broker_addrs}
        return [name for name in sorted(self.groups.keys() - routed) if self.may_have(name, topic)]

    def may_have(self, name: str, topic: str) -> bool:
        tables = self._topic_tables(name)
        return not tables or any(topic in table for table in tables)

    def write_queues(self, name: str, topic: str) -> int | None:
        """The number of the topic's queues that take sends in a group. None if it is unknown, or if the name servers disagree."""
        counts = {table.get(topic, 0) for table in self._topic_tables(name)}
        return counts.pop() if len(counts) == 1 else None

    def has_unfinished(self, name: str) -> bool:
        return any(entry.unfinished for entry in self._entries(name))

    def _topic_tables(self, name: str) -> list[dict[str, int]]:
        return [entry.topics for entry in self._entries(name) if entry.topics is not None]

    def _entries(self, name: str) -> list[RosterEntry]:
        return [listing.entries[name] for listing in self._listings if name in listing.entries]
