"""Admin requests about consumer groups: progress, lag, state, and offset resets.

The broker carries out a reset: it stores the new offset, and tells the group's next pull of the queue to go there (response code 21).
Commits are ignored until then, so a consumer that is still busy cannot undo the reset.

Source: ref:client#13, ref:protocol#11.6; `AdminBrokerProcessor#getConsumeStats`, `#resetOffset`
(`useServerSideResetOffset`), `#queryConsumeTimeSpan` and related methods.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from functools import partial
from itertools import count
from typing import Any

import msgspec

from trmq.broker.base.reading_rule import unless_damaged
from trmq.broker.services.access.visibility import GroupView
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.services.stats import GROUP_GET_NUMS
from trmq.broker.serving.handlers.consume.offset import keep_offsets
from trmq.broker.serving.reports.group_state import StateReader
from trmq.broker.serving.reports.lag import consumed_topics, known_topics, owed
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.config.fields import LONG_MAX
from trmq.errors import RemoteProtocolError
from trmq.log.base.cold_reads import read_in_steps
from trmq.message import MessageQueue
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import encode_body, encode_in_steps
from trmq.wire.bodies.client import WireQueue
from trmq.wire.bodies.report import (
    ConsumeStats,
    ConsumeStatsList,
    OffsetWrapper,
    QueryCorrectionOffsetBody,
    QuerySubscriptionResponseBody,
    QueueTimeSpan,
    ResetOffsetBody,
)
from trmq.wire.bodies.route import GroupList, TopicConfig, TopicList
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.group_state import GetGroupState, GetGroupStates, GroupState
from trmq.wire.headers.admin import (
    CloneGroupOffset,
    GetBrokerConsumeStats,
    GetConsumeStats,
    QueryConsumeTimeSpan,
    QueryCorrectionOffset,
    QuerySubscriptionByConsumer,
    QueryTopicConsumeByWho,
    QueryTopicsByConsumer,
)
from trmq.wire.headers.pull import ResetConsumerClientOffset
from trmq.wire.names import check_group

REPORTED_MAX = 200_000
"""The most queues in one progress report. A frame is full long before that."""
PAGE_ITEMS = 2_000
"""A page ends after this many groups, topics, queues and members. Its reader decodes it in one step, maybe in a broker's process."""


def _ends(opened: OpenStore, topic: str, queue_id: int) -> tuple[int, int]:
    """(min, max) offset of a queue; (0, 0) if it never held a message."""
    queue = opened.store.queue(topic, queue_id)
    return (0, 0) if queue is None else (opened.compaction.min_offset(topic, queue_id), queue.max_offset)


def _known_topic(broker: BrokerProcess, topic: str) -> TopicConfig:
    config = broker.topics.get(topic)
    if config is None:
        raise RemoteProtocolError(f"topic[{topic}] not exist", ResponseCode.TOPIC_NOT_EXIST)
    return config


def _consumed(broker: BrokerProcess, group: str, topics: Iterable[str]) -> Iterable[str]:
    """The existing topics among `topics` that the group has not left. A group without members has left none."""
    return (topic for topic in topics if topic in broker.topics and not broker.clients.has_left(group, topic))


def _progress(opened: OpenStore, conn: Connection, group: str, topic: str, queue_id: int) -> OffsetWrapper:
    """Return a group's progress in one queue: the queue's end, the group's offset, and how far the group has fetched.

    Apache's tools take the difference of two offsets for the lag. So the group's offset is that of its oldest unfinished message.
    """
    offset = max(0, opened.broker.offsets.query(group, topic, queue_id) or 0)
    end = 0
    fetched = 0
    if (queue := opened.store.find_queue(topic, queue_id)) is not None:
        its = owed(opened, group, topic, queue)
        offset = max(offset, its.oldest)
        end = its.end
        fetched = its.unfetched
        # `mqadmin cloneGroupOffset` commits this offset for another group. The note lets the broker trust that commit.
        conn.states[ConnectionHistory].note_given(queue.number, offset)
    last = unless_damaged(opened.store.store_time, topic, queue_id, offset - 1) if offset else None
    return OffsetWrapper(broker_offset=end, consumer_offset=offset, pull_offset=max(offset, fetched), last_timestamp=last or 0)


def _add_stats(
    opened: OpenStore, conn: Connection, stats: ConsumeStats, group: str, topic: str, queue_count: int, looks: Iterator[int], pace: Pace
) -> Generator[Any, None, None]:
    """Add a group's progress in each queue of a topic to `stats`, and its rate of consumption.

    `looks` counts the queues of all topics of the request. Raises `RemoteProtocolError` beyond `REPORTED_MAX` queues.
    """
    for queue_id in range(queue_count):
        found = yield from read_in_steps(opened.broker.host.disk, partial(_progress, opened, conn, group, topic, queue_id))
        stats.offset_table[MessageQueue(topic, opened.broker.config.broker_name, queue_id)] = found
        if next(looks) > REPORTED_MAX:
            complaint = f"an answer may have at most {REPORTED_MAX} queues: ask for one group, or for fewer topics"
            raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
        if pace.due():
            yield
    stats.consume_tps += opened.broker.stats.minute_rate(GROUP_GET_NUMS, f"{topic}@{group}")


def consume_stats(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """A group's progress in all its topics, in one topic, or in a list of topics."""
    broker = round_.broker
    header = command.header(GetConsumeStats)
    group = header.consumer_group
    topics: Iterable[str]
    if header.topic_list:
        topics = [topic for topic in dict.fromkeys(header.topic_list.split(";")) if topic in broker.topics]
    elif header.topic:
        topics = _consumed(broker, group, [header.topic])
    else:
        topics = consumed_topics(broker, group, (yield from known_topics(broker.offsets, broker.topics, group)).get(group, ()))
    stats = ConsumeStats()
    looks = count(1)
    pace = Pace()
    for topic in list(topics):
        config = broker.topics.get(topic)  # it may be deleted between two steps
        if config is not None:
            yield from _add_stats(round_.opened, conn, stats, group, topic, config.read_queue_nums, looks, pace)
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(stats)))


def broker_consume_stats(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """The progress of all groups, and their total lag."""
    broker = round_.broker
    only_ordered = command.header(GetBrokerConsumeStats).is_order
    answer = ConsumeStatsList(broker_addr=broker.public_address)
    topics = yield from known_topics(broker.offsets, broker.topics)
    looks = count(1)
    pace = Pace()
    for group in list(broker.groups.table):
        yield
        listed = []
        for topic in consumed_topics(broker, group, topics.get(group, ())):
            config = broker.topics.get(topic)
            if config is None or (only_ordered and not config.order):
                continue
            stats = ConsumeStats()
            yield from _add_stats(round_.opened, conn, stats, group, topic, config.write_queue_nums, looks, pace)
            answer.total_diff += sum(one.broker_offset - one.consumer_offset for one in stats.offset_table.values())
            answer.total_inflight_diff += sum(one.pull_offset - one.consumer_offset for one in stats.offset_table.values())
            listed.append(stats)
        answer.consume_stats_list.append({group: listed})
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(answer)))


def group_state(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the state of one group and of all its queues, in all its topics or in the one that the request names."""
    broker = round_.broker
    header = command.header(GetGroupState)
    name = header.consumer_group
    reader = StateReader(round_, all_queues=True)
    if header.topic:
        state = yield from reader.in_topics(name, [header.topic])
    else:
        known = (yield from known_topics(broker.offsets, broker.topics, name)).get(name, ())
        if not known and broker.groups.get(name) is None:
            raise RemoteProtocolError(f"group {name[:255]} does not exist", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
        state = yield from reader.group(name, known)
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from _encoded(state)))


def group_states(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with a page of the states of all groups, sorted by name. The page begins behind the name `after`."""
    broker = round_.broker
    after = command.header(GetGroupStates).after
    known = yield from known_topics(broker.offsets, broker.topics)
    reader = StateReader(round_)
    parts = []
    items = 0
    has_more = False
    for name in sorted(name for name in broker.groups.table if name > after):
        if has_more := items >= PAGE_ITEMS:
            break
        state = yield from reader.group(name, known.get(name, ()))
        parts.append((yield from _encoded(state)))
        items += 1 + len(state.members) + sum(1 + len(topic.queues) for topic in state.topics)
    body = b'{"groups":[%b],"hasMore":%b}' % (b",".join(parts), msgspec.json.encode(has_more))
    return encode_response(command, ResponseCode.SUCCESS, body=body)


def _encoded(state: GroupState) -> Generator[None, None, bytes]:
    """Encode a group's state as JSON. A group may have thousands of topics, so these are encoded in steps."""
    topics = []
    queues = 0
    for topic in state.topics:
        topics.append(msgspec.Raw(msgspec.json.encode(topic)))
        if (queues := queues + 1 + len(topic.queues)) > PAGE_ITEMS:
            queues = 0
            yield
    return msgspec.json.encode(msgspec.structs.replace(state, topics=topics))


def _place(opened: OpenStore, topic: str, queue_id: int, timestamp: int) -> int:
    """Return the queue's offset for a time in ms. A negative time means the queue's end."""
    return _ends(opened, topic, queue_id)[1] if timestamp < 0 else opened.compaction.offset_by_time(topic, queue_id, timestamp)


def reset_offset(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Move a group in a topic (or in one queue of it) to an offset or to a time; a negative time means the end."""
    broker = round_.broker
    header = command.header(ResetConsumerClientOffset)
    topic = header.topic
    group = header.group
    config = broker.topics.get(topic)
    if config is None:
        raise RemoteProtocolError(f"Topic {topic} does not exist", ResponseCode.TOPIC_NOT_EXIST)
    if broker.groups.get(group) is None:
        raise RemoteProtocolError(f"Group {group} does not exist", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    if broker.topics.was_remapped(topic):
        remark = (
            f"the static topic {topic} was remapped, and a reset would move the offset at each broker group separately, so the reset is "
            "refused: instead, let the group's consumers seek to the wanted offsets"
        )
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
    deleted_ms = broker.deleted.seen.get(topic)
    moved = yield from _reset_targets(round_.opened, header, config.read_queue_nums)
    if not moved:
        raise RemoteProtocolError("No queues to reset.", ResponseCode.SYSTEM_ERROR)
    # Other requests ran during the search. If one deleted the topic, the offsets are of the former queues, also if the topic exists again.
    if topic not in broker.topics or broker.deleted.seen.get(topic) != deleted_ms:
        raise RemoteProtocolError(f"Topic {topic} was deleted meanwhile", ResponseCode.TOPIC_NOT_EXIST)
    if not broker.offsets.reserve_room(group, topic, moved):
        raise RemoteProtocolError(
            "there is no room for more consumer offsets (the broker limits their number), so nothing was reset: delete unused consumer "
            "groups",
            ResponseCode.SYSTEM_BUSY,
        )
    return (yield from _reset(round_, command, group, topic, moved))


def _reset_targets(opened: OpenStore, header: ResetConsumerClientOffset, queues: int) -> Generator[Any, None, dict[int, int]]:
    """Return the new offset for each queue id that the reset moves. `queues` is the topic's number of read queues.

    The request's offset counts only if the request names a queue, and if it is not -1. Otherwise its time decides.
    """
    topic = header.topic
    queue_id = -1 if header.queue_id is None else header.queue_id
    if queue_id >= max(queues, 1):
        complaint = f"queueId {queue_id} is out of range, topic {topic} has {queues} queues to read"
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    moved: dict[int, int] = {}
    if queue_id >= 0 and header.offset is not None and header.offset != -1:
        low, high = _ends(opened, topic, queue_id)
        if not low <= header.offset <= high:
            raise RemoteProtocolError(f"Target offset {header.offset} not in consume queue range [{low}-{high}]", ResponseCode.SYSTEM_ERROR)
        moved[queue_id] = header.offset
    else:
        pace = Pace()
        for one in [queue_id] if queue_id >= 0 else range(queues):
            moved[one] = yield from read_in_steps(
                opened.broker.host.disk, partial(_place, opened, topic, one, header.timestamp), is_patient=False
            )
            if pace.due():
                yield
    return moved


def _reset(round_: Round, command: Command, group: str, topic: str, moved: dict[int, int]) -> HandlerSteps:
    """Store the new offsets in `moved`, and answer with them when the disk and the slaves have them (`keep_offsets`)."""
    broker = round_.broker
    broker.offsets.reset_all(group, topic, moved)
    broker.groups.note_idle(group, None)
    for one, offset in moved.items():
        broker.holds.arrived(topic, one, offset)  # held pulls get the reset at once
    body = ResetOffsetBody()
    pace = Pace()
    for one, offset in moved.items():
        body.offset_table[MessageQueue(topic, broker.config.broker_name, one)] = offset
        if pace.due():
            yield
    yield partial(keep_offsets, round_.changes)
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(body)))


def clone_offsets(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Give one group the offsets of another. Unless `offline`, only of topics the source group subscribes to now."""
    broker = round_.broker
    header = command.header(CloneGroupOffset)
    if (complaint := check_group(header.dest_group)) is not None:
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    consumed = yield from broker.offsets.topics_of(header.src_group)
    if not consumed and broker.groups.get(header.src_group) is None:
        remark = f"srcGroup {header.src_group[:255]} does not exist and has no offsets: check its name"
        raise RemoteProtocolError(remark, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    topics: Iterable[str] = [header.topic] if header.topic else consumed
    if not header.offline:
        topics = list(_consumed(broker, header.src_group, topics))
    topics = [topic for topic in topics if topic in broker.topics]
    for topic in topics:  # the request may have named none
        broker.guard.check_topic(conn, command, topic, "Update", hidden=False)
        yield
    # A new master may still be reading the pop journal. That can raise a group's offset, and so undo the clone.
    yield round_.opened.pops.offsets_known
    for topic in topics:
        broker.groups.note_idle(header.dest_group, None)
        if topic in broker.topics and not broker.offsets.clone(header.src_group, header.dest_group, topic):
            raise RemoteProtocolError(
                f"there is no room for more consumer offsets, so the offsets of topic {topic} and of the remaining topics were not "
                "copied: delete unused consumer groups",
                ResponseCode.SYSTEM_BUSY,
            )
        yield
    yield partial(keep_offsets, round_.changes)
    return encode_response(command, ResponseCode.SUCCESS)


def who_consumes(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """List the groups that subscribe to a topic now, or that have committed offsets in it, as far as the caller may see them."""
    broker = round_.broker
    topic = command.header(QueryTopicConsumeByWho).topic
    groups = {*broker.clients.groups_of_topic(topic), *(yield from broker.offsets.groups_of(topic))}
    shown = yield from GroupView(broker.guard, conn, command, broker.config.broker_cluster_name).among(groups)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(GroupList(sorted(shown))))


def topics_of_group(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """List the topics in which a group has committed offsets."""
    broker = round_.broker
    group = command.header(QueryTopicsByConsumer).group
    body = TopicList((yield from broker.offsets.topics_of(group)), broker.public_address)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))


def subscription_of_group(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with a connected group's subscription to one topic. The answer has no subscription if the broker knows none."""
    header = command.header(QuerySubscriptionByConsumer)
    known = round_.broker.clients.consumers.get(header.group)
    found = None if known is None else known.subscriptions.get(header.topic or "")
    body = QuerySubscriptionResponseBody(None if found is None else found.data, header.group, header.topic)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))


def _time_span(opened: OpenStore, group: str, topic: str, queue_id: int) -> QueueTimeSpan:
    """Return one queue's entry for `consume_time_span`. The time of a missing message is -1.

    The delay is the age of the first message that the group has not consumed.
    """
    broker = opened.broker
    time_of = partial(unless_damaged, opened.store.store_time)
    low, high = _ends(opened, topic, queue_id)
    first = time_of(topic, queue_id, low)
    consumed = broker.offsets.query(group, topic, queue_id) or 0
    span = QueueTimeSpan(WireQueue(broker.config.broker_name, queue_id, topic), min_time_stamp=-1 if first is None else first)
    last = time_of(topic, queue_id, high - 1)
    span.max_time_stamp = -1 if last is None else last
    before = time_of(topic, queue_id, consumed - 1) if consumed > 0 else None
    span.consume_time_stamp = span.min_time_stamp if before is None else before
    following = time_of(topic, queue_id, max(consumed, low)) if consumed < high else None
    if following is not None:
        span.delay_time = broker.now_ms() - following
    return span


def consume_time_span(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Per queue: the store times of the first, last and last consumed message, and the group's delay. All in ms."""
    broker = round_.broker
    header = command.header(QueryConsumeTimeSpan)
    spans = []
    pace = Pace()
    for queue_id in range(_known_topic(broker, header.topic).write_queue_nums):
        span = yield from read_in_steps(broker.host.disk, partial(_time_span, round_.opened, header.group, header.topic, queue_id))
        spans.append(span)
        if pace.due():
            yield
    listed = yield from encode_in_steps(spans)  # within `QueryConsumeTimeSpanBody` the list would be one piece
    return encode_response(command, ResponseCode.SUCCESS, body=b'{"consumeTimeSpanSet":%b}' % listed)


def correction_offset(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the smallest committed offset in each queue of a topic, over all groups except those in `filterGroups`.

    A queue gets `LONG_MAX` instead if the offset of `compareGroup` is below that smallest offset.
    """
    broker = round_.broker
    header = command.header(QueryCorrectionOffset)
    skipped = {name.strip() for name in (header.filter_groups or "").split(",")}
    smallest: dict[int, int] = {}
    for group in (yield from broker.offsets.groups_of(header.topic)):
        yield
        if group in skipped:
            continue
        for queue_id, offset in broker.offsets.queues_of(group, header.topic).items():
            smallest[queue_id] = min(offset, smallest.get(queue_id, LONG_MAX))
    yield
    for queue_id, offset in broker.offsets.queues_of(header.compare_group, header.topic).items():
        if smallest.get(queue_id, LONG_MAX) > offset:
            smallest[queue_id] = LONG_MAX
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(QueryCorrectionOffsetBody(smallest))))
