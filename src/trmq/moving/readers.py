"""The consumer groups that read a broker group's topics: what they have still to finish, and where they begin in a new queue."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from trmq.client.admin.group_states import GroupStates
from trmq.client.core.parallel import ask_together
from trmq.message import DLQ_PREFIX, RETRY_PREFIX
from trmq.wire.names import is_system_group

from .broker_group import BrokerGroup, Spans

Readers = dict[str, set[str]]
"""Topic -> consumer groups."""


class Lag(NamedTuple):
    """A group has `size` unfinished messages in a queue, from `offset` on. `popped` of them wait for an ack."""

    group: str
    topic: str
    queue_id: int
    offset: int
    size: int
    popped: int = 0


async def readers_of(brokers: Iterable[BrokerGroup]) -> Readers:
    """The consumer groups that exist, and have an offset in each topic."""
    found: Readers = {}
    for broker in brokers:
        existing = (await broker.tables.groups()).subscription_group_table
        for topic, group in await broker.tables.offsets():
            if group in existing and not is_system_group(group):
                found.setdefault(topic, set()).add(group)
    return found


async def give_offsets(broker: BrokerGroup, topics: Collection[str], readers: Mapping[str, Collection[str]]) -> None:
    """Let each reader begin at the start of these topics' empty queues.

    Without an offset, a consumer begins at the end that it finds when it first sees the queue. It would skip what was sent until then.
    In a queue with messages, only the broker can tell which of them are newer than the consumer group."""
    known, existing = await broker.tables.offsets(), (await broker.tables.groups()).subscription_group_table
    missing = [
        (group, topic, queue_id, span.stop)
        for (topic, queue_id), span in sorted((await broker.spans(topics)).items())
        for group in sorted(readers.get(topic, ()))
        if not span and group in existing and queue_id not in known.get((topic, group), {})
    ]
    await ask_together(missing, lambda place: broker.tables.commit(*place))


async def lags_of(broker: BrokerGroup, spans: Spans) -> list[Lag]:
    """In the topics of `spans`. A running group has no lag in a topic that it has left. Dead letters are no lag."""
    topics = {topic for topic, _ in spans if not topic.startswith(DLQ_PREFIX)}
    states = await GroupStates(broker.admin._groups, broker.name, {0: broker.tables.address}).of_all() if broker.separates_routes else None
    if states is None:
        return await _lags_by_offsets(broker, topics, spans)
    return [
        Lag(state.group, topic.topic, queue.queue_id, queue.offset, queue.lag, queue.in_flight if queue.is_popped else 0)
        for state in states
        for topic in state.topics
        for queue in topic.queues
        if queue.lag and topic.topic in topics and not is_system_group(state.group)
    ]


async def _lags_by_offsets(broker: BrokerGroup, topics: Collection[str], spans: Spans) -> list[Lag]:
    existing, found = (await broker.tables.groups()).subscription_group_table, list[Lag]()
    for (topic, group), offsets in (await broker.tables.offsets()).items():
        if topic in topics and group in existing and not is_system_group(group):
            for queue_id in range(broker.topics[topic].read_queue_nums):
                span = spans.get((topic, queue_id), range(0))
                if (offset := max(offsets.get(queue_id, 0), span.start)) < span.stop:
                    found.append(Lag(group, topic, queue_id, offset, span.stop - offset))
    subscribed: dict[str, Collection[str]] = {}

    async def ask(group: str) -> None:
        subscribed[group] = (await broker.tables.connections(group)).topics

    await ask_together({lag.group for lag in found}, ask)
    return [lag for lag in found if not subscribed[lag.group] or lag.topic in subscribed[lag.group] or lag.topic.startswith(RETRY_PREFIX)]
