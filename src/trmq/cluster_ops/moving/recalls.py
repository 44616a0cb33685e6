"""Makes a broker refuse the recalls of the timers that are about to move. Such a recall would succeed, and the copy would be delivered."""

from __future__ import annotations

import msgspec

from trmq.errors import RemoteRefused
from trmq.wire.codes import ResponseCode
from trmq.wire.recall import MOVED_TIMERS, MovedTimers

from .broker_group import BrokerGroup

RECALLS = "recallMessageEnable"


async def refuse_recalls(source: BrokerGroup, topic: str, moved: MovedTimers) -> bool:
    """Make the source refuse the recalls of the topic's timers in `moved`.

    Apache's broker and earlier releases of trmq can only refuse all recalls. Returns whether this call has made it do so.
    """
    if source.separates_routes:
        config = source.topics[topic] = await source.tables.topic(topic)  # an operator may have changed it during a long scan
        before = MovedTimers.of(config.attributes) or moved
        both = MovedTimers(min(before.first_ms, moved.first_ms), max(before.last_ms, moved.last_ms), max(before.below, moved.below))
        try:
            await source.write_topic(msgspec.structs.replace(config, attributes=config.attributes | {MOVED_TIMERS: both.encode()}))
            return False
        except RemoteRefused as error:
            if error.code != ResponseCode.INVALID_PARAMETER:
                raise
    if takes_recalls := source.config.get(RECALLS) == "true":
        await source.configure({RECALLS: "false"})
    return takes_recalls


def may_be_copied(source: BrokerGroup, topic: str, out_ms: int) -> bool:
    """Whether the source refuses the recall of a timer that is due at `out_ms`. No timer is copied while it can be recalled."""
    moved = MovedTimers.of(source.topics[topic].attributes)
    return source.config.get(RECALLS) != "true" or (moved is not None and moved.spans(out_ms))
