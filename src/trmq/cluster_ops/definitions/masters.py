"""Reads the topics and consumer groups of each broker group's master: the state that is exported, or compared with a file."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from trmq.client import Client
from trmq.client.admin.access import Access
from trmq.client.admin.results import BrokerInfo
from trmq.client.admin.tables import BrokerTables, is_users_topic
from trmq.client.core.broker_groups import without_master
from trmq.client.core.routes import MASTER
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.reports import release
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused
from trmq.wire.bodies.group import SubscriptionGroupConfig, SubscriptionGroupWrapper
from trmq.wire.names import is_system_group

from .settings import GROUP, TOPIC, Config


class Master(NamedTuple):
    """What the master of one broker group had when it was read, and the objects through which requests reach it."""

    name: str
    """The name of the broker group."""
    release: str
    """Its program and version, such as "trmq 0.2.0" or "Apache 5.5.0"."""
    tables: BrokerTables
    access: Access
    sections: dict[str, dict[str, Config]]
    """Its "topics" and "groups" by their names, without the broker's own and without static topics."""
    own_topics: set[str]
    """The topics that the broker makes itself: the system's, and those for retries and dead letters."""
    static_topics: set[str]
    expiring_groups: frozenset[str] = frozenset()
    """The automatically created consumer groups, which the broker deletes when they are idle. Empty without idleGroupExpirySec."""


async def read_masters(mq: Client, cluster: str | None, only: str | None) -> list[Master]:
    """Read the masters of all broker groups, or only that of the group `only`.

    Raises `ConnectionLost` if one of these groups has no master, and `ConfigError` if there is no such group.
    """
    listed = await mq.admin.cluster()
    names = [name for name in await Internals(mq.admin).broker_groups.concerned(cluster) if only in (None, name)]
    if not names:
        place = f"{f' in group {only!r}' if only else ''}{f' in cluster {cluster!r}' if cluster else ''}"
        raise ConfigError(f"no broker is registered{place}: `trmq cluster list` shows the brokers")
    if missing := sorted(set(names) - {one.broker_name for one in listed if one.broker_id == MASTER}):
        remedy = "wait for it, choose another group with --broker, or run `trmq ha retire` if it is gone for good"
        raise ConnectionLost(f"nothing was changed: {without_master(missing)}; {remedy}", definite=True)
    return [await read_master(mq, [one for one in listed if one.broker_name == name]) for name in names]


async def read_master(mq: Client, members: Sequence[BrokerInfo]) -> Master:
    """Read the tables of one broker group's master. `members` are that group's brokers, the master first."""

    async def brokers() -> Sequence[BrokerInfo]:
        return members

    master = members[0]
    internals = Internals(mq.admin)
    name = master.broker_name
    tables = internals.tables(master.address)
    with naming(f"broker group {name}"):
        runtime = await mq.admin.broker_runtime(master.address)
        topics = await tables.topics()
        groups = await tables.groups()
    own = {topic for topic in topics.topic_config_table if not is_users_topic(topic, name, master.cluster)}
    static = set(topics.topic_queue_mapping_detail_map or ())
    sections: dict[str, dict[str, Config]] = {
        TOPIC.section: {topic: one for topic, one in topics.topic_config_table.items() if topic not in own and topic not in static},
        GROUP.section: {group: one for group, one in groups.subscription_group_table.items() if not is_system_group(group)},
    }
    return Master(
        name,
        release=release(runtime),
        tables=tables,
        access=internals.access_of_group(brokers),
        sections=sections,
        own_topics=own,
        static_topics=static,
        expiring_groups=_expiring(groups),
    )


def _expiring(groups: SubscriptionGroupWrapper) -> frozenset[str]:
    """The consumer groups that expire when idle: those with default settings that no operator has created."""
    # Only a trmq broker with idleGroupExpirySec sends this field.
    if not isinstance(groups.trmq_idle_since, dict):
        return frozenset()
    plain = frozenset(name for name, config in groups.subscription_group_table.items() if config == SubscriptionGroupConfig(name))
    return plain.difference(groups.trmq_declared or ())


@contextmanager
def naming(subject: str) -> Iterator[None]:
    """Put `subject` before the text of a broker's refusal that the block raises."""
    try:
        yield
    except RemoteRefused as error:
        raise RemoteRefused(error.code, f"{subject}: {error.remark}") from None


def takes_lists(master: Master) -> bool:
    """Whether one request may change or delete many topics at this master. Only trmq from 0.2.0 on is known to accept that."""
    return master.release.startswith("trmq ") and not master.release.startswith("trmq 0.1.")
