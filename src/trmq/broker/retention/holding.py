"""What the rule of a topic keeps. Each function reads a few units of one queue, and may raise `NotInMemory` or one of `UNUSABLE`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from trmq.broker.feature import NOTHING
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.log import Store
from trmq.wire.fate import retry_topics


class Holder(NamedTuple):
    """Without `group`, the topic's own time holds the log."""

    topic: str
    group: str = ""


def first_needed(store: Store, topic: str, queue_id: int, offset: int = 0) -> int:
    """The log offset of the queue's first visible message from `offset` on."""
    index = store.queue(topic, queue_id)
    unit = None if index is None else index.unit(max(offset, index.min_offset))
    return NOTHING if unit is None else unit[0]


def first_unread(store: Store, offsets: OffsetTable, group: str, topic: str, queue_id: int) -> int:
    """A group without an offset has read nothing. The offset of a group that pops is its lowest message without an ack."""
    return first_needed(store, topic, queue_id, offsets.query(group, topic, queue_id) or 0)


def queues_to_read(topics: TopicTable, offsets: OffsetTable, group: str, topic: str) -> Iterator[tuple[str, int]]:
    """The topic's queues, and those of the group's retries. A retry that still waits for its time is held by the delay or the timer."""
    own, *of_pops = retry_topics(group, topic)
    for name in (topic, own, *(name for name in of_pops if offsets.queues_of(group, name))):  # GROUP_TOPIC may be another group's name
        if (config := topics.get(name)) is not None:
            yield from ((name, queue_id) for queue_id in range(config.read_queue_nums))


def expired_part(store: Store, topic: str, queue_id: int, before_ms: int) -> tuple[int, int]:
    """The end of the queue's last visible record that was stored before `before_ms`, or 0. And the log offset of the next record."""
    index = store.queue(topic, queue_id)
    if index is None:
        return 0, NOTHING
    first_ms = store.store_time(topic, queue_id, index.min_offset)
    young = index.min_offset if first_ms is not None and first_ms >= before_ms else store.offset_by_time(topic, queue_id, before_ms)
    last = index.unit(young - 1) if young > index.min_offset else None
    return 0 if last is None else last[0] + last[1], first_needed(store, topic, queue_id, young)
