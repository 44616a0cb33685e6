"""Finds the messages that a queue still has, but that nobody is owed any more. They are not carried forward.

The evidence always lies later in the log than the message, or than its last chunk. So it is still there when the message is carried.
"""

from __future__ import annotations

from functools import partial

import trio

from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices
from trmq.common.record import decode_record
from trmq.log.entries import Queue
from trmq.log.index.key_index import QUERY_MAX
from trmq.message import DLQ_PREFIX, REAL_TOPIC, RETRY_PREFIX, RETRY_TOPIC, SCHEDULE_TOPIC, UNIQ_KEY, StoredMessage, encode_host, message_id
from trmq.runtime.pacing import Pace
from trmq.wire.dead_letter import Original, resend_topics


async def is_void(broker: BrokerServices, message: StoredMessage) -> bool:
    """Whether this is a dead letter that was resent, or a retry or a delayed message whose topic was deleted."""
    if message.topic.startswith(DLQ_PREFIX):
        return await _was_resent(broker, message)
    topic = message.topic
    if topic == SCHEDULE_TOPIC:
        topic = message.properties.get(REAL_TOPIC, "")
        if broker.deleted.covers(topic, message.phy_offset):
            return True
    return topic.startswith(RETRY_PREFIX) and broker.deleted.drops_retry(message.properties.get(RETRY_TOPIC, topic), message.phy_offset)


class ResentLetters:
    """Tells how far a queue of dead letters has been resent. It remembers that, so that it looks each letter up once."""

    def __init__(self, broker: BrokerServices) -> None:
        self._broker = broker
        self._truncations = 0
        self._resent_below: dict[int, int] = {}
        """By `Queue.number`: a queue offset."""

    async def first_left(self, queue: Queue) -> int:
        """The offset of the first letter that was not resent. May raise `Damaged`, `CorruptRecord`, or one of `UNUSABLE`."""
        store = self._broker.store
        if (truncations := self._broker.store_service.durability.truncations) != self._truncations:  # some copies may be gone
            self._truncations = truncations
            self._resent_below = {}
        known = self._resent_below
        offset = known.get(queue.number, 0)
        pace = Pace()
        while (offset := max(offset, queue.index.min_offset)) < queue.index.max_offset:
            unit = await must_read(store.disk, partial(unit_at, queue.index, offset), is_patient=False)
            record = await must_read(store.disk, partial(store.record, unit.phy, unit.size), is_patient=False)
            if record is not None and not await _was_resent(self._broker, decode_record(record, check_crc=False)):
                break
            offset += 1
            known[queue.number] = offset
            if pace.due():
                await trio.lowlevel.checkpoint()
        return offset


async def _was_resent(broker: BrokerServices, letter: StoredMessage) -> bool:
    """Whether the key index has a copy that `trmq dlq resend` has made of this dead letter."""
    store = broker.store
    own_id = message_id(encode_host(letter.store_host), letter.phy_offset)
    original = Original.of(letter.properties, letter.born_ms, own_id)
    if original.resent_to:
        return True
    if (origin := letter.properties.get(RETRY_TOPIC)) is None:
        return False
    for topic in resend_topics(letter.topic.removeprefix(DLQ_PREFIX), origin):
        search = store.search(topic, letter.properties.get(UNIQ_KEY) or own_id, QUERY_MAX, 0, 1 << 62, from_phy=letter.phy_offset)
        while not await must_read(store.disk, search.step, is_patient=False):
            await trio.lowlevel.checkpoint()
        if any(original.is_resent_as(decode_record(record, check_crc=False).properties) for record in search.found):
            return True
    return False
