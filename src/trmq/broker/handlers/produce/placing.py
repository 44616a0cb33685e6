"""Sends that are stored in another queue than the one they name: those with a priority, and retries beyond their limit."""

from __future__ import annotations

from trmq.broker.state import BrokerState
from trmq.errors import RemoteProtocolError
from trmq.message import DELAY, DLQ_PREFIX, PRIORITY, RETRY_PREFIX, SHARDING_KEY, TIMERS
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import VERSION_MAX_RECONSUME_TIMES, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.send import SendMessage


def by_priority(properties: dict[str, str], config: TopicConfig, queue_id: int) -> int:
    """A message's priority is its queue id. A delayed or ordered message loses its priority. In Apache, a transactional one does too."""
    text = properties[PRIORITY]
    if not text.isdecimal() or len(text) > 10:
        return queue_id
    if SHARDING_KEY in properties or not properties.keys().isdisjoint((DELAY, *TIMERS)):
        del properties[PRIORITY]
        return queue_id
    return min(int(text), max(0, config.write_queue_nums - 1))


def dead_letter(
    broker: BrokerState, command: Command, header: SendMessage, topic: str, queue_id: int, properties: dict[str, str]
) -> tuple[str, int]:
    """The queue for a message sent to a retry topic: unchanged, or the dead-letter queue after too many retries.

    A group that holds queue locks consumes in order; its failed messages go straight to the dead-letter topic.
    Source: `SendMessageProcessor#handleRetryAndDLQ`.
    """
    group = topic[len(RETRY_PREFIX) :]
    config = broker.groups.find(group)
    if config is None:
        raise RemoteProtocolError(f"subscription group not exist, {group}", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    times_max = config.retry_max_times
    if command.version >= VERSION_MAX_RECONSUME_TIMES and header.max_reconsume_times is not None:
        times_max = header.max_reconsume_times
    if (header.reconsume_times or 0) <= times_max and not broker.locks.any_held(group, broker.clock_ms()):
        return topic, queue_id
    dead = DLQ_PREFIX + group
    broker.topics.create(dead, 1)
    properties.pop(DELAY, None)
    return dead, 0
