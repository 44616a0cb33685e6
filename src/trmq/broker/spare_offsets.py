"""Room for the offsets of new groups, once there are as many as there may be.

Groups come and go for years, some with a new name each day, and their offsets stay. Most of these say nothing any more: the messages behind
them have expired, and the group would go on at the queue's beginning. So would it without them, as long as the broker knows that the group
had begun the topic, and for that one of its queues is enough. All others are forgotten, unless the group has members, or has handled
something of the topic that is still there.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import trio

from .turns import finished

if TYPE_CHECKING:
    from .service import Broker

logger = logging.getLogger("trmq.broker")

PAUSE_S = 60.0
"""Between two looks at the whole table."""


async def make_room(broker: Broker) -> None:
    """Started when there is none; returns when it may be started again."""
    try:
        forgotten = await finished(broker.offsets.forget_expired(broker.store.indexes.begin_of, broker.clients.consumers))
        if forgotten:
            logger.info("%d consumer offsets were forgotten: the messages behind them have expired", forgotten)
        await trio.sleep(PAUSE_S)
    finally:
        broker.offsets.may_make_room = True
