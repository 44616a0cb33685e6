"""TRMQ_GET_TOPIC_NUMBERS: messages, bytes, rates and consumer groups of one topic, or of a page of topics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Generator
from functools import partial
from typing import Any

from trmq.broker.features.compaction.service import Compaction
from trmq.broker.features.retention.owed import OwedMessages
from trmq.broker.services.access.visibility import GroupView
from trmq.broker.services.clients.registry import Clients
from trmq.broker.services.stats import GROUP_GET_NUMS, TOPIC_PUT_NUMS, TOPIC_PUT_SIZE, BrokerStats
from trmq.broker.state.round import Round
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable, width
from trmq.errors import RemoteProtocolError
from trmq.log import Store
from trmq.log.base.cold_reads import read_in_steps
from trmq.log.base.index_files import UNUSABLE
from trmq.log.consumequeue.sizes import queue_bytes
from trmq.remoting import Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import encode_in_steps
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.fastjson import Steps
from trmq.wire.names import is_system_group
from trmq.wire.retention import RetentionRule
from trmq.wire.topic_numbers import GetTopicNumbers, TopicNumbers, TopicNumbersPage

# A page ends when it reaches any of these three limits. So it comes within a client's timeout, and fits into a frame.
PAGE_TOPICS = 1_000
PAGE_QUEUES = 4_000
PAGE_GROUPS = 20_000


TOPIC_RUNS = 32
"""A topic's bytes are computed from about this many samples of consecutive units. Its queues share them."""
QUEUE_RUNS_MIN = 2
"""The least number of such samples that each queue may use."""


def topic_numbers(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the numbers of one topic, or of the topics whose names follow `after`. `next_after` leads to the next page."""
    broker = round_.broker
    opened = round_.opened
    header = command.header(GetTopicNumbers)
    pace = Pace()
    if header.topic is not None and header.topic not in broker.topics:
        raise RemoteProtocolError(f"topic[{header.topic}] not exist", ResponseCode.TOPIC_NOT_EXIST)
    names = [header.topic] if header.topic is not None else (yield from _first_names(broker.topics, header.after, PAGE_TOPICS + 1))
    wanted = set(names)
    groups = yield from _groups(broker.clients, broker.offsets, wanted)
    out_rates = yield from _out_rates(broker.stats, wanted)
    view = GroupView(broker.guard, conn, command, broker.config.broker_cluster_name)
    page = TopicNumbersPage()
    queues = 0
    named = 0
    last = ""
    for name in names:
        if len(page.topics) >= PAGE_TOPICS or queues >= PAGE_QUEUES or named >= PAGE_GROUPS:
            page.next_after = last
            break
        if (config := broker.topics.get(name)) is None:  # it was deleted between two steps
            continue
        numbers = page.topics[name] = yield from _stored(opened.store, opened.compaction, name, width(config), pace)
        numbers.in_per_s = broker.stats.minute_rate(TOPIC_PUT_NUMS, name)
        numbers.bytes_in_per_s = broker.stats.minute_rate(TOPIC_PUT_SIZE, name)
        numbers.out_per_s = out_rates[name]
        _add_retention(opened.owed, view.settings(config), numbers)
        yield from _add_groups(view, groups[name], numbers)
        queues = queues + numbers.queues
        named = named + len(numbers.groups) + len(numbers.until_read)
        last = name
        if pace.due():
            yield
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(page)))


def _add_retention(owed: OwedMessages, config: TopicConfig, numbers: TopicNumbers) -> None:
    rule = RetentionRule.of(config.attributes)
    numbers.keep_hours = rule.hours
    numbers.until_read = list(rule.groups)
    numbers.held_bytes = owed.held_by(config.topic_name)


def _add_groups(view: GroupView, groups: set[str], numbers: TopicNumbers) -> Steps[None]:
    """Name the visible groups, and take the others out of `held_bytes`. These are only counted."""
    numbers.groups = yield from view.among(groups)
    numbers.hidden_groups = len(groups) - len(numbers.groups)
    holders = {"", *(yield from view.among(numbers.held_bytes))}
    numbers.held_bytes = {group: size for group, size in numbers.held_bytes.items() if group in holders}


def _first_names(topics: TopicTable, after: str, count: int) -> Steps[list[str]]:
    """The first `count` topics after `after`, by name. To sort the whole table would be one long step."""
    names = list(topics.table)
    found = list[str]()
    for start in range(0, len(names), count):
        found = sorted([*found, *(name for name in names[start : start + count] if name > after)])[:count]
        yield
    return found


def _groups(clients: Clients[Connection], offsets: OffsetTable, topics: Container[str]) -> Steps[defaultdict[str, set[str]]]:
    """The groups of each topic: those that subscribe to it now, and those that have offsets in it and have not moved to other topics."""
    found = defaultdict[str, set[str]](set)
    pace = Pace()
    subscribed = ((topic, name) for name, group in list(clients.consumers.items()) for topic in list(group.subscriptions))
    # Each page searches the whole table, so the keys of other topics must cost little.
    keys = yield from offsets.select_keys(lambda some: [key for key in some if key.rpartition("@")[0] in topics])
    committed = (key.rpartition("@")[::2] for key in keys)
    for pairs in subscribed, committed:
        for topic, group in pairs:
            if topic in topics and not is_system_group(group) and not clients.has_left(group, topic):
                found[topic].add(group)
            if pace.due():
                yield
    return found


def _out_rates(stats: BrokerStats, topics: Container[str]) -> Steps[defaultdict[str, float]]:
    """The messages per second that each topic delivers to all its readers."""
    found = defaultdict[str, float](float)
    pace = Pace()
    for name, key, _ in stats.items():
        if name == GROUP_GET_NUMS and (topic := key.rpartition("@")[0]) in topics:
            found[topic] += stats.minute_rate(name, key)
        if pace.due():
            yield
    return found


def _stored(store: Store, compaction: Compaction, topic: str, queues: int, pace: Pace) -> Generator[Any, None, TopicNumbers]:
    """Count the messages and bytes in a topic's queues, in steps. The bytes of a long queue are an estimate."""
    numbers = TopicNumbers(queues)
    disk = store.disk
    runs = max(QUEUE_RUNS_MIN, TOPIC_RUNS // max(queues, 1))
    for queue_id in range(queues):
        try:
            index = yield from read_in_steps(disk, partial(store.queue, topic, queue_id))
            if index is not None:
                size, is_estimate = yield from queue_bytes(disk, index, store.min_phy, runs)
                numbers.messages += index.max_offset - compaction.min_offset(topic, queue_id)
                numbers.bytes += size
                numbers.is_estimate |= is_estimate
        except UNUSABLE:  # one damaged queue must not hide the numbers of all topics
            numbers.unreadable_queues += 1
        if pace.due():
            yield
    return numbers
