"""The values that the name server's registry takes, keeps and returns."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import NamedTuple, TypeAlias

import attrs
import msgspec

from trmq.wire.bodies.route import BrokerData, DataVersion


class BrokerMember(NamedTuple):
    """One member of a broker group, as registrations and heartbeats name it."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str


Key: TypeAlias = tuple[str, str]
"""(cluster, address): identifies a live broker."""


@attrs.define(eq=False)
class LiveBroker:
    """A registered broker that the name server takes for alive."""

    member: BrokerMember
    refreshed: float
    """The time of its last registration or heartbeat, in seconds."""
    timeout: float
    """The broker is removed after this many seconds of silence."""
    version: DataVersion
    """The version of its topic table."""
    link: Hashable
    """The connection through which it has registered."""
    ha_address: str


@attrs.frozen
class Notice:
    """The news that a group's lowest broker id has changed. The `recipients` get it as NOTIFY_MIN_BROKER_ID_CHANGE (905)."""

    min_broker_id: int
    min_broker_address: str
    offline_address: str | None
    ha_address: str | None
    recipients: tuple[str, ...]

    @classmethod
    def of(cls, group: BrokerData, offline: str | None, ha_address: str | None) -> Notice:
        """Make the notice for the present members of `group`. `offline` is the address of a broker that has left, or None.

        The member with the lowest id is told only if a broker has left, or if it is the only member.
        """
        lowest = min(group.broker_addrs)
        everyone = offline is not None or len(group.broker_addrs) == 1
        told = tuple(address for i, address in sorted(group.broker_addrs.items()) if everyone or i != lowest)
        return cls(lowest, group.broker_addrs[lowest], offline, ha_address, told)


@attrs.frozen
class Registered:
    """The result of a registration. A member that is not the master gets the master's addresses. `refused` says why nothing was registered.
    `replaced` is the connection of an older master that this member replaces."""

    refused: str | None = None
    master_address: str | None = None
    ha_address: str | None = None
    notice: Notice | None = None
    replaced: Hashable = None


@attrs.frozen
class RegistryStatistics:
    """The sizes of the name server's tables. `queues` counts (topic, broker) pairs, and `mappings` counts those of static topics."""

    clusters: int
    broker_names: int
    brokers: int
    topics: int
    queues: int
    mappings: int


def name_bytes(topic: str, broker_name: str) -> int:
    """An upper bound for the bytes of both names. Each (topic, broker) pair may have its own copy of them."""
    return (len(topic) + len(broker_name)) * (1 if topic.isascii() and broker_name.isascii() else 4)


def group_bytes(group: BrokerData, clusters: Iterable[str]) -> int:
    """The approximate size of a group in a route or in the cluster info, if its members are in these `clusters`."""
    return len(msgspec.json.encode((group, dict.fromkeys(clusters, group.broker_name))))
