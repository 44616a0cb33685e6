"""Reads the message at an offset of a queue, for `Admin`."""

from __future__ import annotations

from collections.abc import Sequence

from trmq.client.core.instance import Instance
from trmq.client.fetch.pull_source import read_at
from trmq.client.values.messages import Received
from trmq.errors import ConfigError, CorruptRecord, MessageIllegal, RemoteRefused
from trmq.message import MessageQueue
from trmq.wire.codes import ResponseCode

from .results import QueueStats

NOT_THERE = ResponseCode.PULL_OFFSET_MOVED, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY


class MessageExpired(MessageIllegal):
    """The queue had a message at this offset, but has it no longer."""


async def message_at(instance: Instance, queue: MessageQueue, offset: int, stats: Sequence[QueueStats]) -> Received:
    """Read the message at this offset of the queue. `stats` are those of the queue's topic."""
    name = f"queue {queue.broker_name}/{queue.queue_id} of {queue.topic}"
    if (own := next((one for one in stats if one.queue == queue), None)) is None:
        raise ConfigError(f"there is no {name}: `trmq topic show` lists the queues")
    if not 0 <= offset < own.max_offset:
        has = f"its offsets are {own.min_offset} to {own.max_offset - 1}" if own.min_offset < own.max_offset else "it is empty"
        raise MessageIllegal(f"{name} has no message at offset {offset}: {has}")
    if offset < own.min_offset:
        raise MessageExpired(f"the message at offset {offset} has expired: {name} begins at {own.min_offset}")
    try:
        found = await read_at(instance, queue, Received, offset, 1)
    except RemoteRefused as error:
        if error.code not in NOT_THERE:
            raise
        raise MessageExpired(f"the message at offset {offset} of {name} has expired") from None
    if not found:
        raise CorruptRecord(
            f"offset {offset} of {name} has no readable message: it was compacted away, or it is damaged, which `trmq store check` shows"
        )
    return found[0]
