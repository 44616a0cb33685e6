"""Finds the part of the log that a topic's retention rule keeps: for a time, or until certain groups have read it.

A function that takes the store reads a few units of one queue, and may raise `NotInMemory` or one of `UNUSABLE`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from trmq.broker.base.reading_rule import unless_damaged
from trmq.broker.features.feature import NOTHING
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.log import Store
from trmq.log.base.index_files import first_true
from trmq.wire.fate import retry_topics
from trmq.wire.retention import UNTIL_READ, RetentionRule

from .ages import AgeLimit

BEFORE_ALL_MS = 1
"""A group that began at this time starts with the first message. 0 would mean an unknown time."""


class Holder(NamedTuple):
    """The reason why retention keeps a part of the log: a topic, and perhaps a group that has not read it.

    Without `group`, the topic's own time holds the log. A group's retries are held by their retry topic.
    """

    topic: str
    group: str = ""

    def __str__(self) -> str:
        return f"until group {self.group} has read topic {self.topic}" if self.group else f"for the retention time of topic {self.topic}"


def reads_since_ms(topics: TopicTable, offsets: OffsetTable, group: str, topic: str) -> int | None:
    """The time from which a group without an offset reads, as `OffsetTable.since_ms`.

    A group that the rule names starts with the first message, because it must not skip what was kept for it.
    """
    return BEFORE_ALL_MS if is_kept_for(topics, group, topic) else offsets.since_ms(group, topic)


def is_kept_for(topics: TopicTable, group: str, topic: str) -> bool:
    """Whether the topic's rule keeps the messages until this group has read them."""
    config = topics.get(topic)
    return config is not None and UNTIL_READ in config.attributes and group in RetentionRule.of(config.attributes).groups


def kept_offset(offsets: OffsetTable, group: str, topic: str, queue_id: int) -> int:
    """The offset from which a group needs a queue that is kept for it.

    The cleaner and the lag both use this function, and so do the diagnosis and a drain.

    A pending reset counts at once. A group without an offset has read nothing, and one that pops needs its lowest message without an ack. A
    filter frees nothing before the commit: slaves do not know the filter, and the group may start again at its offset with another one.
    """
    return offsets.query(group, topic, queue_id) or 0


def first_needed(store: Store, topic: str, queue_id: int, offset: int = 0) -> int:
    """The log offset of the queue's first visible message from `offset` on, or `NOTHING`."""
    index = store.queue(topic, queue_id)
    unit = None if index is None else index.unit(max(offset, index.min_offset))
    return NOTHING if unit is None else unit[0]


def first_unread(store: Store, offsets: OffsetTable, group: str, topic: str, queue_id: int) -> int:
    """The log offset of the first message that the group still needs (`kept_offset`), or `NOTHING`."""
    return first_needed(store, topic, queue_id, kept_offset(offsets, group, topic, queue_id))


def queues_to_read(topics: TopicTable, offsets: OffsetTable, group: str, topic: str) -> Iterator[tuple[str, int]]:
    """The topic's queues, and those of the group's retries. A retry that still waits for its time is held by the delay or the timer."""
    own, *of_pops = retry_topics(group, topic)
    for name in (topic, own, *(name for name in of_pops if offsets.queues_of(group, name))):  # GROUP_TOPIC may be another group's name
        if (config := topics.get(name)) is not None:
            yield from ((name, queue_id) for queue_id in range(config.read_queue_nums))


def expired_part(store: Store, topic: str, queue_id: int, limit: AgeLimit) -> tuple[int, int]:
    """Find where the queue's visible records stop being too old for `limit`.

    Returns the log offset after the last record that is too old, or 0, and the log offset of the next record, or `NOTHING`.
    """
    index = store.queue(topic, queue_id)
    if index is None:
        return 0, NOTHING

    def is_young(offset: int) -> bool:
        unit = index.unit(offset)
        if unit is None:
            return True
        phy = unit[0]
        if phy < store.min_phy:
            return limit.keeps(phy, None)
        # If a record without a time counted as old, the search could pass young ones before it. So a damaged record is young, and one that
        # was given up has the time of a later record.
        stored_ms = unless_damaged(store.stored_from_ms, phy)
        return not stored_ms or limit.keeps(phy, store.ages_from(phy, stored_ms))

    young = index.min_offset if is_young(index.min_offset) else first_true(index.min_offset, index.max_offset, is_young)
    last = index.unit(young - 1) if young > index.min_offset else None
    return 0 if last is None else last[0] + last[1], first_needed(store, topic, queue_id, young)
