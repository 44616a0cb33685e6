"""The consumer groups that read a broker group's topics: what they have still to finish, and where they begin in a new queue."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from trmq.client.admin.group_states import GroupStates
from trmq.client.admin.tables import Offsets
from trmq.client.core.parallel import ask_together
from trmq.errors import ConfigError
from trmq.message import DLQ_PREFIX, RETRY_PREFIX
from trmq.wire.group_state import GroupState
from trmq.wire.names import is_system_group, retry_topic
from trmq.wire.retention import RetentionRule

from .broker_group import BrokerGroup, Spans
from .session import listed

Readers = dict[str, set[str]]
"""Topic -> consumer groups."""


class Lag(NamedTuple):
    """A consumer group's lag in one queue: `size` unfinished messages, from `offset` on. `popped` of them wait for an ack."""

    group: str
    topic: str
    queue_id: int
    offset: int
    size: int
    popped: int = 0
    may_be_stale: bool = False
    """The group broadcasts. Its offset is from an earlier time, or belongs to clustering members that are down."""


async def readers_of(brokers: Iterable[BrokerGroup]) -> Readers:
    """Return the readers of each topic: the existing consumer groups with an offset in it, and the groups of its `--until-read`."""
    found: Readers = {}
    for broker in brokers:
        existing = (await broker.tables.groups()).subscription_group_table
        for topic, group in await broker.tables.offsets():
            if group in existing and not is_system_group(group):
                found.setdefault(topic, set()).add(group)
        for topic, group in _kept_for(broker):
            found.setdefault(topic, set()).add(group)
    return found


def _kept_for(broker: BrokerGroup) -> set[tuple[str, str]]:
    """Topics, each with a group of its `--until-read`. Such a group need not exist yet."""
    return {(topic, group) for topic, config in broker.topics.items() for group in RetentionRule.of(config.attributes).groups}


async def give_offsets(broker: BrokerGroup, topics: Collection[str], readers: Mapping[str, Collection[str]]) -> None:
    """Let each reader begin at the start of these topics' empty queues.

    Without an offset, a consumer begins at the end that it finds when it first sees the queue. It would skip what was sent until then.
    In a queue with messages, only the broker can tell which of them are newer than the consumer group."""
    known = await broker.tables.offsets()
    existing = (await broker.tables.groups()).subscription_group_table
    # A static topic gets no new queue, and a commit would take the number of a physical queue for that of a logical one.
    topics = [topic for topic in topics if topic not in broker.static_topics]
    missing = [
        (group, topic, queue_id, span.stop)
        for (topic, queue_id), span in sorted((await broker.spans(topics)).items())
        for group in sorted(readers.get(topic, ()))
        if not span and group in existing and queue_id not in known.get((topic, group), {})
    ]
    await ask_together(missing, lambda place: broker.tables.commit(*place))


async def states_of(broker: BrokerGroup) -> list[GroupState] | None:
    """Fetch the states of the applications' consumer groups. Returns None if the broker does not count their lag itself."""
    if not broker.separates_routes:
        return None
    states = await GroupStates(broker.internals.broker_groups, broker.name, {0: broker.tables.address}).of_all()
    return None if states is None else [state for state in states if not is_system_group(state.group)]


async def lags_of(broker: BrokerGroup, spans: Spans) -> list[Lag]:
    """Return the lag of each consumer group in each queue of the topics in `spans`.

    A running group has no lag in a topic that it has left. Dead letters are no lag. Broadcasting members keep their own offsets: see
    `members`.
    """
    topics = {topic for topic, _ in spans if not topic.startswith(DLQ_PREFIX) and topic in broker.topics}
    if (states := await states_of(broker)) is None:
        return await _lags_by_offsets(broker, topics, spans)
    found = [
        Lag(state.group, topic.topic, queue.queue_id, queue.offset, queue.lag, queue.in_flight if queue.is_popped else 0)
        for state in states
        for topic in state.topics
        for queue in topic.queues
        if queue.lag and topic.topic in topics
    ]
    # A broker lists only the groups that exist. And one broadcasting member hides the offsets of a group whose other members are down.
    shown = {(topic.topic, state.group) for state in states for topic in state.topics}
    unlisted = _kept_for(broker) - shown
    broadcasting = {state.group for state in states if state.broadcasts}
    if unlisted or broadcasting:
        offsets = await broker.tables.offsets()
        for topic, group in sorted(unlisted | {key for key in offsets.keys() - shown if key[1] in broadcasting}):
            if topic in topics:
                found += _behind_offsets(broker, group, topic, offsets, spans, broadcasts=group in broadcasting)
    return found


async def check_stale_offsets(broker: BrokerGroup, topics: Collection[str]) -> None:
    """Raises `ConfigError` for a lag that no running consumer would lessen. Only the operator knows whether it is a backlog."""
    if groups := {lag.group for lag in await lags_of(broker, await broker.spans(topics)) if lag.may_be_stale}:
        raise ConfigError(
            f"nothing was changed: the consumer groups {listed(groups)} broadcast, but also have a backlog from clustering mode in "
            f"{broker.name}; start their consumers in clustering mode; if there are none any more, drain with --force, or broadcast under "
            "new group names and delete these groups"
        )


def _behind_offsets(broker: BrokerGroup, group: str, topic: str, offsets: Offsets, spans: Spans, *, broadcasts: bool) -> list[Lag]:
    """Return the group's lag in each queue of one topic: the messages from its committed offset on, or all if it has none."""
    found = []
    may_be_stale = broadcasts and group not in RetentionRule.of(broker.topics[topic].attributes).groups
    for queue_id in range(broker.topics[topic].read_queue_nums):
        span = spans.get((topic, queue_id), range(0))
        if (offset := max(offsets.get((topic, group), {}).get(queue_id, 0), span.start)) < span.stop:
            found.append(Lag(group, topic, queue_id, offset, span.stop - offset, may_be_stale=may_be_stale))
    return found


async def _lags_by_offsets(broker: BrokerGroup, topics: Collection[str], spans: Spans) -> list[Lag]:
    """Compute the lags from committed offsets and subscriptions, for a broker that does not count them itself."""
    offsets = await broker.tables.offsets()
    committed = dict[str, set[str]]()
    found = list[Lag]()
    for topic, group in offsets:
        committed.setdefault(group, set()).add(topic)
    for group, online in (await broker.consumers()).items():
        if online.broadcasts and group not in committed:
            continue
        known = {*committed.get(group, ()), retry_topic(group)}
        # A running group may not have committed yet, while it works on its first messages.
        consumed = {*online.topics, *(topic for topic in known if topic.startswith(RETRY_PREFIX))} if online.topics else known
        filters = {one.get("topic"): one for one in online.subscriptions}
        for topic in sorted(consumed.intersection(topics)):
            for lag in _behind_offsets(broker, group, topic, offsets, spans, broadcasts=online.broadcasts):
                if await broker.selects_any(filters.get(topic, {}), lag.queue_id, range(lag.offset, lag.offset + lag.size)):
                    found.append(lag)
    return found
