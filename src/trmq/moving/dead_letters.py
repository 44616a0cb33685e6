"""Moves a broker group's dead letters to another group. The offsets of a system group record how far that has come."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from trmq.client.admin.tables import definition
from trmq.client.core.parallel import ask_together
from trmq.message import DLQ_PREFIX, MOVED_FROM, READ, WRITE, MessageQueue, StoredMessage
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.names import SYSTEM_GROUP_PREFIX

from .broker_group import BrokerGroup, Spans
from .copies import copy_once, place_of

PROGRESS_GROUP = SYSTEM_GROUP_PREFIX + "TRMQ_DRAIN"


async def unmoved(source: BrokerGroup, spans: Spans) -> Spans:
    """The dead letters among `spans` that have no copy yet."""
    offsets = await source.tables.offsets()
    left = {
        (topic, queue_id): range(max(span.start, offsets.get((topic, PROGRESS_GROUP), {}).get(queue_id, 0)), span.stop)
        for (topic, queue_id), span in sorted(spans.items())
        if topic.startswith(DLQ_PREFIX)
    }
    return {place: span for place, span in left.items() if span}


async def forget_progress(broker: BrokerGroup) -> None:
    """For a group that takes sends again. The groups that have its copies may be drained and stopped before its own next drain."""
    for (topic, group), offsets in (await broker.tables.offsets()).items():
        for queue_id in offsets if group == PROGRESS_GROUP and topic in broker.topics else ():
            await broker.tables.commit(group, topic, queue_id, 0)


async def move_dead_letters(source: BrokerGroup, target: BrokerGroup, letters: Spans, on_moved: Callable[[int], None]) -> None:
    if letters and PROGRESS_GROUP not in (await source.tables.groups()).subscription_group_table:
        await source.tables.write_group(SubscriptionGroupConfig(PROGRESS_GROUP), None)

    async def copy(letter: StoredMessage) -> None:
        origin = letter.properties.get(MOVED_FROM) or place_of(source.name, letter)
        with target.naming(f"a dead letter of {letter.topic}"):
            await copy_once(target, MessageQueue(letter.topic, target.name, 0), letter, origin)

    for (topic, queue_id), span in letters.items():
        if topic not in target.topics:
            await target.write_topic(msgspec.structs.replace(definition(source.topics[topic]), perm=READ | WRITE))
        offset = span.start
        while offset < span.stop:
            page, offset = await source.records(topic, queue_id, offset)
            await ask_together(page, copy)
            await source.tables.commit(PROGRESS_GROUP, topic, queue_id, offset)
            on_moved(len(page))
