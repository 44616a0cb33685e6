"""Limits for the name server's tables. Any peer may register brokers, and the name server cannot recognise a fake one."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from trmq.common.usage import Usage
from trmq.wire.bodies.route import TopicConfigSerializeWrapper

from .registry import Registry
from .values import BrokerMember, RegistryStatistics, name_bytes

BROKERS_MAX = 10_000
MEMBERS_MAX = 1_000
"""The most members of one broker group. When a member leaves, the registry checks all others."""
TOPICS_MAX = 1_000_000
"""The most distinct topic names. Each takes half a KiB."""
QUEUES_MAX = 3_000_000
"""The most (topic, broker) pairs. Each takes a tenth of a KiB."""
MAPPINGS_MAX = 5_000
"""The most (static topic, broker) pairs."""
SPREAD_MAX = 256
"""The most brokers of one static topic. Its route repeats the mapping of each broker."""
NAME_CHARS_MAX = 1_000
OWN_BYTES_MAX = 1_200
"""The names and addresses of one broker, as JSON. A route repeats them for all its brokers, and is built in one step."""
GROUPS_BYTES_MAX = 2 * 1024 * 1024
"""The names and addresses of all groups. A group with two slaves takes 200 bytes, or 500 with long host names."""
USUAL_BYTES = 256
"""When `GROUPS_BYTES_MAX` is reached, a known broker may still change its zone and HA address, up to this size."""
NAMES_BYTES_MAX = 256 * 1024 * 1024
"""The names of all (topic, broker) pairs: ninety characters each at `QUEUES_MAX`."""


def usages(registry: Registry) -> list[Usage]:
    """How much is used of each limit that clients can reach by creating topics."""
    table = registry.queues
    advice = "brokers cannot register new topics: delete unused topics"
    return [
        Usage("routes", len(table.topics), TOPICS_MAX, advice),
        Usage("route_parts", sum(map(len, table.topics_of.values())), QUEUES_MAX, advice),
        Usage("route_name_bytes", table.names_bytes, NAMES_BYTES_MAX, advice),
    ]


def topic_refusal(registry: Registry, topic: str, brokers: Iterable[str] = ()) -> str | None:
    """The reason to refuse `topic` on these brokers, or None if there is room."""
    if len(topic) > NAME_CHARS_MAX:
        return f"a topic's name may have at most {NAME_CHARS_MAX} characters, this one has {len(topic)}"
    known = registry.statistics()
    new = [name_bytes(topic, name) for name in set(brokers).difference(registry.queues.topics.get(topic, ()))]
    topics = known.topics if topic in registry.queues.topics else known.topics + 1
    if topics > TOPICS_MAX or known.queues + len(new) > QUEUES_MAX:
        return f"this name server knows {known.topics} topics and has no room for more"
    return _names_refusal(registry, sum(new))


def refusal(registry: Registry, member: BrokerMember, texts: Iterable[str | None], body: TopicConfigSerializeWrapper) -> str | None:
    """The reason to refuse a broker or its topics, or None if there is room. `texts` are its HA address and its zone.

    Known brokers and topics are accepted again, even if the tables are full.
    """
    besides = list(filter(None, texts))
    known = registry.statistics()
    return (
        _size_refusal(member, besides, body)
        or _broker_refusal(registry, known, member, besides)
        or _topics_refusal(registry, known, member, body)
    )


def _size_refusal(member: BrokerMember, besides: list[str], body: TopicConfigSerializeWrapper) -> str | None:
    """The reason to refuse a registration whose names are too long or whose numbers are too large, or None.

    `besides` has the broker's HA address and zone.
    """
    topics = body.topic_config_table
    mappings = body.topic_queue_mapping_info_map
    own = (member.cluster, member.broker_name, member.address, *besides)
    longest = max((*own, *topics, *mappings), key=len)
    if len(longest) > NAME_CHARS_MAX:
        return f"a name or address may have at most {NAME_CHARS_MAX} characters, {longest[:40]}... has {len(longest)}"
    if len(msgspec.json.encode(own)) > OWN_BYTES_MAX:
        return f"a broker's cluster, name, zone and addresses may have at most {OWN_BYTES_MAX} bytes together"
    for name, one in topics.items():
        numbers = one.read_queue_nums, one.write_queue_nums, one.perm, one.topic_sys_flag
        if min(numbers) < -(1 << 31) or max(numbers) >= 1 << 31:
            return f"a number of topic {name} does not fit 32 bits"
    return None


def _broker_refusal(registry: Registry, known: RegistryStatistics, member: BrokerMember, besides: list[str]) -> str | None:
    """The reason why the tables have no room for this broker, or None."""
    if known.brokers >= BROKERS_MAX and registry.known_version(member.cluster, member.address) is None:
        return f"this name server knows {known.brokers} brokers, the limit"
    if registry.has_members(member.broker_name, MEMBERS_MAX) and registry.known_version(member.cluster, member.address) is None:
        return f"broker group {member.broker_name} has {MEMBERS_MAX} brokers, the limit"
    used_bytes = sum(registry.groups_bytes.values()) + registry.fencing.hidden_bytes
    if used_bytes >= GROUPS_BYTES_MAX and not _adds_little(registry, member, besides):
        return f"the names and addresses of the brokers that this name server knows take {GROUPS_BYTES_MAX} bytes, the limit"
    return None


def _topics_refusal(registry: Registry, known: RegistryStatistics, member: BrokerMember, body: TopicConfigSerializeWrapper) -> str | None:
    """The reason why the tables have no room for the new topics and mappings of this registration, or None."""
    topics = body.topic_config_table
    mappings = body.topic_queue_mapping_info_map
    new = [name_bytes(name, member.broker_name) for name in topics if member.broker_name not in registry.queues.topics.get(name, ())]
    if known.topics + sum(name not in registry.queues.topics for name in topics) > TOPICS_MAX or known.queues + len(new) > QUEUES_MAX:
        return f"this name server knows {known.topics} topics ({known.queues} counted per broker) and has no room for {len(new)} more"
    if known.mappings + sum(member.broker_name not in registry.queues.mappings.get(name, ()) for name in mappings) > MAPPINGS_MAX:
        return f"this name server knows {known.mappings} static topics and has no room for more"
    if any(len(brokers := registry.queues.mappings.get(name, ())) >= SPREAD_MAX and member.broker_name not in brokers for name in mappings):
        return f"a static topic may be spread over at most {SPREAD_MAX} brokers"
    return _names_refusal(registry, sum(new))


def _adds_little(registry: Registry, member: BrokerMember, texts: list[str]) -> bool:
    """Whether this broker is already registered in the same group, and its HA address and zone (`texts`) fit into `USUAL_BYTES`."""
    known = registry.known_version(member.cluster, member.address) is not None and registry.former(member) is None
    group = registry.member_group(member.cluster, member.broker_name).broker_member_group
    is_member = registry.fencing.is_hidden(member) or (group is not None and member.address in group.broker_addrs.values())
    return known and is_member and len(msgspec.json.encode(texts)) <= USUAL_BYTES


def _names_refusal(registry: Registry, new_bytes: int) -> str | None:
    """The reason why there is no room for `new_bytes` more of topic and broker names, or None."""
    if new_bytes and registry.queues.names_bytes + new_bytes > NAMES_BYTES_MAX:
        return f"the names that this name server knows take {registry.queues.names_bytes} bytes, and it has no room for more"
    return None
