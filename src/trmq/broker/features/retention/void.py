"""Finds the messages that a queue still has, but that nobody is owed any more. They are not carried forward.

The evidence always lies later in the log than the message, or than its last chunk. So it is still there when the message is carried.
"""

from __future__ import annotations

import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices
from trmq.common.record import decode_record
from trmq.log.index.key_index import QUERY_MAX
from trmq.message import DLQ_PREFIX, REAL_TOPIC, RETRY_PREFIX, RETRY_TOPIC, SCHEDULE_TOPIC, UNIQ_KEY, StoredMessage, encode_host, message_id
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
