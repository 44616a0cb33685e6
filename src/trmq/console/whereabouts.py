"""Where a message is: its fate for each group, and the timers and transactions that wait. Each runs with a client of the visitor."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from trmq.client import Client
from trmq.client.admin.offset_query import MessageExpired
from trmq.cluster_ops.survey.fate import fate_at, fate_of
from trmq.cluster_ops.survey.waiting import open_transactions, pending_timers
from trmq.errors import ConfigError
from trmq.message import MessageQueue

from .fields import Offset, QueueId, Text

WAITING_ROWS = 300


class Fate(Struct):
    topic: Text
    broker_name: Text
    queue_id: QueueId
    queue_offset: Offset
    offset_message_id: Text = ""
    """With it, the visitor needs no right to pull."""
    message_id: Text = ""


class Waiting(Struct):
    topic: Text
    kind: Literal["timers", "transactions"]


async def fate(mq: Client, asked: Fate) -> object:
    if asked.offset_message_id:
        message = await mq.admin.message_by_id(asked.offset_message_id, listed_only=True)
        if message.message_id == asked.message_id:  # the messages of an inner batch share one offset id
            return await fate_of(mq, message)
    queue = await queue_named(mq, asked.topic, asked.broker_name, asked.queue_id)
    try:
        return await fate_of(mq, await mq.admin.message_at(queue, asked.queue_offset))
    except MessageExpired:
        return await fate_at(mq, queue, asked.queue_offset)


async def queue_named(mq: Client, topic: str, broker: str, queue_id: int) -> MessageQueue:
    """Return the queue that a request names. A topic on one broker group needs no `broker`."""
    names = sorted((await mq.admin.route(topic)).brokers)
    if not broker and len(names) != 1:
        raise ConfigError(f"give one of the broker groups of topic {topic}: {', '.join(names)}")
    return MessageQueue(topic, broker or names[0], queue_id)


async def waiting(mq: Client, asked: Waiting) -> object:
    return await (pending_timers if asked.kind == "timers" else open_transactions)(mq, asked.topic, WAITING_ROWS)
