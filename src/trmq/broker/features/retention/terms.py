"""`Terms`: for whom and for how long one topic keeps its messages. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from trmq.broker.tables.attributes import is_compacted, takes_retention
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.topics import TopicTable
from trmq.message import CHECK_MAX_TOPIC, DLQ_PREFIX, RETRY_PREFIX
from trmq.wire.names import is_system_topic
from trmq.wire.retention import HOUR_MS, NO_RULE, RetentionRule

from .subscribers import can_be_owed

FOR_EVER_MS = 1 << 62


class Terms(NamedTuple):
    """A topic keeps a message while a group has not finished it, and while it is younger than `kept_ms`.

    Everything else may be deleted when the disk fills, and is deleted after the broker's retention time.
    """

    groups: Sequence[str] = ()
    """The groups that are owed the messages."""
    expiry_ms: int | None = None
    """The age at which a message is no longer owed to these groups."""
    named: Sequence[str] = ()
    """The groups of `--until-read`. Their messages do not expire."""
    kept_ms: int | None = None
    can_carry: bool = True
    """Whether its consumers find a message that was carried forward."""


def terms_of(topics: TopicTable, groups: GroupTable, topic: str, subscribers: Sequence[str], brokers_ms: int) -> Terms:
    """Decide a topic's terms. `brokers_ms` is the broker's retention time."""
    config = topics.get(topic)
    if topic == CHECK_MAX_TOPIC:  # an operator may resume these transactions
        return Terms(kept_ms=brokers_ms)
    if is_system_topic(topic) or is_compacted(config):
        return Terms()
    # Nobody may ever subscribe to a lite topic again, and its messages cannot be carried: consumers find them through the key index.
    if config is not None and not takes_retention(config):
        groups_owed = list(dict.fromkeys(subscribers))
        return Terms(groups_owed, expiry_ms=brokers_ms, kept_ms=None if groups_owed else brokers_ms, can_carry=False)
    rule = NO_RULE if config is None or topic in topics.mappings else RetentionRule.of(config.attributes)
    owed_to = [group for group in dict.fromkeys([*subscribers, *_retrying(groups, topic)]) if group not in rule.groups]
    has_group = bool(owed_to or rule.groups)
    if rule.hours is not None:
        own_ms = round(rule.hours * HOUR_MS)
        # A longer time than the broker's asks to keep even finished messages. A shorter one only asks for their expiry.
        is_kept = own_ms > brokers_ms or not has_group
        return Terms(owed_to, expiry_ms=own_ms, named=rule.groups, kept_ms=own_ms if is_kept else None)
    if topic.startswith(DLQ_PREFIX):
        # A group that reads dead letters may only report them, so an operator still gets the retention time to resend them.
        return Terms(owed_to, named=rule.groups, kept_ms=brokers_ms if has_group else FOR_EVER_MS)
    if has_group or topic in topics.system:
        return Terms(owed_to, named=rule.groups)
    return Terms(kept_ms=brokers_ms)


def _retrying(groups: GroupTable, topic: str) -> list[str]:
    """The group whose retries this topic has, if it is such a topic. That group needs no subscription."""
    group = topic.removeprefix(RETRY_PREFIX).partition("+")[0]
    return [group] if topic.startswith(RETRY_PREFIX) and group in groups.table and can_be_owed(group) else []
