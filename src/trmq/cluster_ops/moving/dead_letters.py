"""Moves a drained broker group's dead letters to another group. The offsets of `DRAIN_GROUP` at the source record the progress."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from trmq.client.admin.tables import definition
from trmq.client.core.parallel import ask_together
from trmq.message import (
    DEAD_LETTER_ORIGINAL,
    DLQ_PREFIX,
    MOVED_FROM,
    READ,
    RETRY_TOPIC,
    UNIQ_KEY,
    WRITE,
    MessageQueue,
    StoredMessage,
    encode_host,
    message_id,
)
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.dead_letter import Original, resend_topics

from .broker_group import BrokerGroup, Spans
from .copies import Move, copy_once, place_of
from .lease import DRAIN_GROUP
from .readers import give_offsets, readers_of


async def unmoved(source: BrokerGroup, spans: Spans) -> Spans:
    """The dead letters among `spans` that have no copy yet."""
    offsets = await source.tables.offsets()
    left = {
        (topic, queue_id): range(max(span.start, offsets.get((topic, DRAIN_GROUP), {}).get(queue_id, 0)), span.stop)
        for (topic, queue_id), span in sorted(spans.items())
        if topic.startswith(DLQ_PREFIX)
    }
    return {place: span for place, span in left.items() if span}


async def forget_progress(broker: BrokerGroup) -> None:
    """Set the offsets of `DRAIN_GROUP` to 0, so that the next drain looks at all dead letters again.

    Call this for a broker group that takes sends again. The groups that have its copies may be drained and stopped before its own next
    drain.
    """
    for (topic, group), offsets in (await broker.tables.offsets()).items():
        for queue_id in offsets if group == DRAIN_GROUP and topic in broker.topics else ():
            await broker.tables.commit(group, topic, queue_id, 0)


async def _with_resend(source: BrokerGroup, letter: StoredMessage, original: Original) -> Original:
    """Return `original`, with the topic to which the dead letter was resent, if the source's key index shows such a resend.

    The copy must carry that fact, because the key index is gone when the source stops.
    """
    if not original.resent_to and (origin := letter.properties.get(RETRY_TOPIC)):
        key = letter.properties.get(UNIQ_KEY, original.id)
        for topic in resend_topics(letter.topic.removeprefix(DLQ_PREFIX), origin):
            if topic in source.topics and await source.has_record(topic, key, lambda copy: original.is_resent_as(copy.properties)):
                return original._replace(resent_to=topic)
    return original


def _knows_of_resend(letter: StoredMessage) -> bool:
    return bool(Original.of(letter.properties, letter.born_ms, "").resent_to)


async def move_dead_letters(move: Move, target: BrokerGroup, letters: Spans, on_moved: Callable[[int], None]) -> None:
    """Copy the dead letters at the offsets `letters` to queue 0 of the same topics in `target`.

    After each page of records, it commits the progress, and calls `on_moved` with the number of letters.
    """
    source = move.source
    if letters and DRAIN_GROUP not in (await source.tables.groups()).subscription_group_table:
        await source.tables.write_group(SubscriptionGroupConfig(DRAIN_GROUP), None)

    async def copy(letter: StoredMessage) -> None:
        await move.lease.hold()
        own_id = message_id(encode_host(letter.store_host), letter.phy_offset)
        original = await _with_resend(source, letter, Original.of(letter.properties, letter.born_ms, own_id))
        # A dead letter that has never moved may have inherited the property from a moved timer, and shares it with others then.
        origin = (original.id != own_id and letter.properties.get(MOVED_FROM)) or place_of(source.name, letter)
        added = {DEAD_LETTER_ORIGINAL: original.encode(letter.born_ms)}
        # A letter that was resent here may return to a group that has it from before. That one would be resent again.
        counts = _knows_of_resend if original.resent_to else None
        with target.naming(f"a dead letter of {letter.topic}"):
            await copy_once(move, target, MessageQueue(letter.topic, target.name, 0), letter, origin, added, counts)

    for (topic, queue_id), span in letters.items():
        if topic not in target.topics:
            await target.write_topic(msgspec.structs.replace(definition(source.topics[topic]), perm=READ | WRITE))
        await give_offsets(target, [topic], await readers_of([source]))
        offset = span.start
        while offset < span.stop:
            page, offset = await source.records(topic, queue_id, offset)
            await ask_together(page, copy)
            await source.tables.commit(DRAIN_GROUP, topic, queue_id, offset)
            on_moved(len(page))
