"""The handlers for the requests of `mqadmin` about lite topics: counts, subscribers and lag. See `broker.features.lite`.

No table lists the lite topics. So the counts come from reading the newest `SURVEY_MAX` messages of the parent topics.

Source: ref:features#lite; `LiteManagerProcessor`.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from functools import partial
from itertools import islice

import trio

from trmq.broker.base.turns import Work, patiently
from trmq.broker.features.lite.search import read_names
from trmq.broker.features.lite.service import A_STEP
from trmq.broker.services.access.visibility import GroupView
from trmq.broker.serving.handlers.consume.lite import bound_group, parent_topic
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.topics import width
from trmq.log.base.cold_reads import read_in_steps
from trmq.message import java_hash
from trmq.remoting import Connection, HandlerSteps, Job
from trmq.runtime.pacing import Pace
from trmq.wire import lite as wire
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.base import Body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.report import OffsetWrapper, TopicOffset
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.lite import GetLiteClientInfo, GetLiteGroupInfo, GetLiteTopicInfo, GetParentTopicInfo, TriggerLiteDispatch

SURVEY_MAX = 100_000
"""About the most messages that one request reads to find the names of lite topics."""
LISTED_MAX = 10_000
"""The most names that an answer lists of one kind: subscribers, wildcard groups, or a client's lite topics."""


def _answer(command: Command, body: Body) -> bytes:
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))


def _survey(opened: OpenStore, topic: str, count_max: int) -> Work[dict[str, None]]:
    """Find the names of a parent topic's lite topics that have not expired, by reading the newest messages of its queues.

    Each queue gives an equal share of `count_max` messages. A lite topic that has only older messages is not found.
    """
    store = opened.store
    config = opened.broker.topics.get(topic)
    names = dict[str, None]()
    queues = 0 if config is None else width(config)
    pace = Pace()
    for queue_id in range(queues):
        if (queue := (yield from read_in_steps(store.disk, partial(store.queue, topic, queue_id)))) is not None:
            end = queue.max_offset
            first_kept = partial(store.offset_by_time, topic, queue_id, opened.lite.kept_since(topic))
            kept = yield from read_in_steps(store.disk, first_kept, is_patient=False)
            offset = max(kept, end - max(1, count_max // queues))
            while offset < end:
                found, following = yield from patiently(partial(read_names, opened.lite, topic, queue_id, offset))
                names.update((name, None) for _, name in found)
                offset = max(offset + 1, following)
                yield
        elif pace.due():
            yield
    return names


def _having(table: Mapping[str, TopicConfig | SubscriptionGroupConfig], attribute: str) -> Work[dict[str, str]]:
    """The topics or groups that have an attribute, with its value."""
    found = {}
    pace = Pace()
    for name, config in dict(table).items():
        if value := config.attributes.get(attribute):
            found[name] = value
        if pace.due():
            yield
    return found


def _counts(opened: OpenStore) -> Work[dict[str, int]]:
    """The number of lite topics in each parent topic."""
    parents = [topic for topic, kind in (yield from _having(opened.broker.topics.table, "message.type")).items() if kind == "LITE"]
    counts = {}
    for topic in parents:
        counts[topic] = len((yield from _survey(opened, topic, SURVEY_MAX // len(parents))))
    return counts


def _groups(broker: BrokerProcess) -> Work[dict[str, list[str]]]:
    """Return the groups that are bound to each parent topic."""
    by_topic: dict[str, list[str]] = {}
    for group, topic in (yield from _having(broker.groups.table, wire.BIND_TOPIC)).items():
        by_topic.setdefault(topic, []).append(group)
    return by_topic


def broker_info(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with this broker's numbers of lite topics and subscriptions, and with each parent topic's expiration and groups."""
    broker = round_.broker
    opened = round_.opened
    lite = opened.lite
    counts = yield from _counts(opened)
    groups = yield from _groups(broker)
    expirations = {topic: lite.expiration(topic) for topic in counts}
    return _answer(
        command,
        wire.BrokerLiteInfo(
            store_type="default",
            max_lmq_num=(1 << 31) - 1,
            current_lmq_num=sum(counts.values()),
            lite_subscription_count=lite.subscribers.count,
            order_info_count=len(lite.loans),
            cq_table_size=len(broker.topics.table),
            offset_table_size=len(broker.offsets.table),
            event_map_size=len(lite.subscribers.table),
            topic_meta=expirations,
            group_meta=groups,
        ),
    )


def parent_info(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with one parent topic's expiration, groups and number of lite topics, and with the number in all parent topics."""
    broker = round_.broker
    opened = round_.opened
    topic = parent_topic(broker.topics, command.header(GetParentTopicInfo).topic).topic_name
    counts = yield from _counts(opened)
    groups = yield from _groups(broker)
    shown = yield from GroupView(broker.guard, conn, command, broker.config.broker_cluster_name).among(groups.get(topic, ()))
    found = wire.ParentTopicInfo(topic, opened.lite.expiration(topic), sum(counts.values()), counts.get(topic, 0), shown or None)
    return _answer(command, found)


def topic_info(round_: Round, conn: Connection, command: Command) -> Job:
    """Answer with one lite topic's offsets and subscribers, and whether the route leads its messages to this broker group.

    A wildcard group is listed with the client id `*`. Without a route, the answer says that the messages come here.
    """
    broker = round_.broker
    header = command.header(GetLiteTopicInfo)
    lite = round_.opened.lite
    topic = parent_topic(broker.topics, header.parent_topic).topic_name
    name = header.lite_topic[: wire.NAME_CHARS_MAX + 1]
    lite.check()
    head = lite.index.head(topic, name)
    offsets = TopicOffset() if head is None else TopicOffset(lite.index.first(topic, name, head), head.offset + 1, head.store_ms)
    clients = [wire.ClientGroup(one.client_id, one.group) for one in islice(lite.subscribers.of(topic, name), LISTED_MAX)]
    clients += [wire.ClientGroup("*", group) for group in islice(lite.subscribers.sweeps.get(topic, ()), LISTED_MAX)]
    view = GroupView(broker.guard, conn, command, broker.config.broker_cluster_name)
    clients = [one for one in clients if view.shows(one.group)]

    async def with_route() -> bytes:
        queues = await broker.routes.queues(round_.remoting, broker.config.namesrv_addresses, topic)
        chosen = queues.at(wire.lite_shard(java_hash(name), queues.count)) if queues is not None and queues.count else None
        here = chosen is None or chosen.broker_name == broker.config.broker_name
        return _answer(command, wire.LiteTopicInfo(topic, name, clients, offsets, here))

    return Job(with_route)


def client_info(round_: Round, conn: Connection, command: Command) -> bytes:
    """Answer with the lite topics to which one client subscribes, and the time of its last request."""
    broker = round_.broker
    opened = round_.opened
    header = command.header(GetLiteClientInfo)
    topic = parent_topic(broker.topics, header.parent_topic).topic_name
    bound_group(broker.groups, header.group, topic)
    found = wire.LiteClientInfo(topic, header.group, header.client_id)
    if (one := opened.lite.subscribers.table.get((header.group, header.client_id))) is not None:
        found.last_access_time = opened.store.now_ms() - int((trio.current_time() - one.seen) * 1000)
        found.lite_topic_count = len(one.names)
        found.lite_topic_set = [wire.lmq_name(topic, name) for name in islice(one.names, max(0, min(header.max_count, LISTED_MAX)))]
    return _answer(command, found)


def _lag(opened: OpenStore, group: str, topic: str, name: str) -> tuple[wire.LiteLag, OffsetWrapper] | None:
    """Return a group's lag and its offsets in the lite topic `name`. Returns None if the lite topic does not exist."""
    opened.lite.check()
    index = opened.lite.index
    if (head := index.head(topic, name)) is None:
        return None
    at = index.first(topic, name, head, index.position(group, topic, name, head) or 0)
    last = index.message(topic, name, head, at - 1) if at else None
    following = index.message(topic, name, head, at)
    lag = wire.LiteLag(name, head.offset + 1 - at, -1 if following is None else following.store_ms)
    return lag, OffsetWrapper(head.offset + 1, at, 0, 0 if last is None else last.store_ms)


def _is_wanted(opened: OpenStore, group: str, topic: str, name: str) -> bool:
    """Whether a member of the group subscribes to the lite topic. Only the first `A_STEP` subscribers are looked at."""
    return any(one.group == group for one in islice(opened.lite.subscribers.of(topic, name), A_STEP))


def group_info(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with a group's lag in one lite topic, or with its total lag and the lite topics with the largest and the oldest lag.

    The total lag counts the lite topics that the group has read from, or subscribes to.
    """
    opened = round_.opened
    header = command.header(GetLiteGroupInfo)
    attributes = bound_group(round_.broker.groups, header.group)
    topic = attributes[wire.BIND_TOPIC]
    wildcard = wire.WILDCARD in attributes
    found = wire.LiteGroupInfo(header.group, topic, header.lite_topic)
    lags = []
    if header.lite_topic:
        found.total_lag_count = -1
        if (one := _lag(opened, header.group, topic, header.lite_topic[: wire.NAME_CHARS_MAX + 1])) is not None:
            lag, found.lite_topic_offset_wrapper = one
            found.total_lag_count = lag.lag_count
            found.earliest_unconsumed_timestamp = lag.earliest_unconsumed_timestamp
        return _answer(command, found)
    top_k = max(0, min(header.top_k, 1_000))
    largest = list[wire.LiteLag]()
    oldest = list[wire.LiteLag]()
    names = list((yield from _survey(opened, topic, SURVEY_MAX)))
    pace = Pace()
    for number, name in enumerate(names, 1):
        one = yield from patiently(partial(_lag, opened, header.group, topic, name))
        if one is not None and one[0].lag_count and (wildcard or one[1].last_timestamp or _is_wanted(opened, header.group, topic, name)):
            lags.append(one[0])
            found.total_lag_count += one[0].lag_count
        # Merge the lags into the two top lists in portions, so that no step sorts all lite topics.
        if len(lags) >= 1_000 or number == len(names):
            largest = heapq.nlargest(top_k, largest + lags, lambda lag: lag.lag_count)
            oldest = heapq.nsmallest(top_k or 1, oldest + lags, lambda lag: lag.earliest_unconsumed_timestamp)
            lags = []
        if pace.due():
            yield
    found.lag_count_top_k = largest
    found.lag_timestamp_top_k = oldest[:top_k]
    found.earliest_unconsumed_timestamp = oldest[0].earliest_unconsumed_timestamp if oldest else -1
    return _answer(command, found)


def dispatch(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Let the pops of a group or a client look at all their lite topics again. Only a read error makes pops leave one out for a while."""
    broker = round_.broker
    header = command.header(TriggerLiteDispatch)
    bound_group(broker.groups, header.group)
    pace = Pace()
    for one in list(round_.opened.lite.subscribers.table.values()):
        if one.group == header.group and header.client_id in (None, "", one.client_id):
            wanted = one.names if one.sweep is None else one.sweep.open
            names = list(wanted)
            for first in range(0, len(names), A_STEP):
                one.ready.update((name, None) for name in names[first : first + A_STEP] if name in wanted)
                yield
            broker.holds.look_again(one.key)
            if one.sweep is not None:  # all members of a wildcard group share one sweep
                break
        if pace.due():
            yield
    return encode_response(command, ResponseCode.SUCCESS)
