"""A master keeps its group's entry in the name servers' roster up to date: after each registration, and when it stops."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from trmq.broker.base.turns import finished
from trmq.broker.state import BrokerState
from trmq.errors import LogError, TrmqError
from trmq.log.base.cold_reads import loaded
from trmq.message import REPLY_TOPIC_SUFFIX, SCHEDULE_TOPIC, WRITE
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.names import is_system_topic
from trmq.wire.roster import DRAINED, ROSTER, RosterEntry

from .addresses import follow_names
from .lag import consumed_topics, known_topics, owed

logger = logging.getLogger("trmq.broker")

TOPICS_MAX, ENTRY_CHARS_MAX = 2_000, 60_000
"""A larger entry has no topics. It travels in a request's header, and a name server rewrites its whole file for each change."""
ASK_S, STOP_S = 3.0, 1.0
PAUSE_S = 0.05
"""The topics that are created within this time cost one entry."""
LOOK_S = 9.0
"""The shortest time between two searches for unfinished messages. It is just below the shortest period of the registrations."""


async def beside_registration(broker: BrokerState) -> None:
    """The tasks that run while the broker registers."""
    async with trio.open_nursery() as nursery:
        if not broker.is_slave:
            nursery.start_soon(_keep_entry, broker)
        await follow_names(broker)


async def write_last_entry(broker: BrokerState) -> None:
    """Call this before the broker unregisters."""
    if not broker.is_slave and _name_servers(broker):
        with trio.move_on_after(STOP_S):
            await _look(broker, opens_queues=True)
        with trio.move_on_after(STOP_S):
            await _write_everywhere(broker)


async def _keep_entry(broker: BrokerState) -> None:
    looked_at = trio.current_time()
    while True:
        await broker.registration.accepted.wait()
        if trio.current_time() >= looked_at + LOOK_S:
            looked_at = trio.current_time()
            with trio.move_on_after(ASK_S):
                await _look(broker, opens_queues=False)
        await _write_everywhere(broker)
        await trio.sleep(PAUSE_S)


def _name_servers(broker: BrokerState) -> list[str]:
    return [link.address for link in broker.registration.links if link.registered and not broker.registration.replaced]


async def _write_everywhere(broker: BrokerState) -> None:
    async with trio.open_nursery() as nursery:
        for address in _name_servers(broker):
            nursery.start_soon(_write, broker, address)


async def _write(broker: BrokerState, address: str) -> None:
    """It reads first, because a name server may have lost its disk. A failure is mended after the next registration."""
    ask = partial(broker.remoting.request, address, timeout=ASK_S)
    place, mark = ({"namespace": namespace, "key": broker.config.broker_name} for namespace in (ROSTER, DRAINED))
    try:
        stored, entry = (await ask(RequestCode.GET_KV_CONFIG, place)).ext.get("value"), _entry(broker)
        for text in entry.encode(), replace(entry, topics=None).encode():  # a full name server must not keep outdated topics
            if len(text) > ENTRY_CHARS_MAX:
                continue
            if text == stored or (await ask(RequestCode.PUT_KV_CONFIG, place | {"value": text})).code == ResponseCode.SUCCESS:
                break
        is_marked = (await ask(RequestCode.GET_KV_CONFIG, mark)).code == ResponseCode.SUCCESS
        if is_marked and broker.config.broker_permission & WRITE:  # the group was opened after its drain
            await ask(RequestCode.DELETE_KV_CONFIG, mark)
    except (TrmqError, OSError) as error:
        logger.debug("the list of broker groups at name server %s is not updated: %s", address, error)


def _entry(broker: BrokerState) -> RosterEntry:
    topics = None
    if len(broker.topics.table) <= TOPICS_MAX:
        announced = broker.topics.registration().topic_config_table
        topics = {name: config.write_queue_nums if config.perm & WRITE else 0 for name, config in announced.items()}
    return RosterEntry(broker.config.broker_cluster_name, topics, broker.registration.has_unfinished)


async def _look(broker: BrokerState, *, opens_queues: bool) -> None:
    """Without `opens_queues`, only the queues count that were used since the start."""
    with suppress(LogError):  # the readers of a damaged queue report it
        broker.registration.has_unfinished = _has_waiting(broker) or await _has_unread(broker, opens_queues)


def _has_waiting(broker: BrokerState) -> bool:
    """Whether there are delayed messages, pending timers or open transactions."""
    for level in broker.delay.levels:
        queue = broker.store.opened_queue((SCHEDULE_TOPIC, level.queue_id))
        if queue is not None and level.offset < queue.index.max_offset:
            return True
    timers = () if broker.timers.pending is None else broker.timers.pending.parts()
    return sum(-part.size if part.recalls else part.size for part in timers) > 0 or any(broker.transactions.parts())


async def _has_unread(broker: BrokerState, opens_queues: bool) -> bool:
    readers, pace = dict[str, list[str]](), Pace()
    async for group, known in paced((await finished(known_topics(broker))).items(), pace):
        for topic in consumed_topics(broker, group, known):
            readers.setdefault(topic, []).append(group)
    async for topic in paced(list(broker.topics.table), pace):
        if (config := broker.topics.table.get(topic)) is None or is_system_topic(topic) or topic.endswith(REPLY_TOPIC_SUFFIX):
            continue
        async for queue_id in paced(range(max(config.read_queue_nums, config.write_queue_nums)), pace):
            counts = opens_queues or broker.store.opened_queue((topic, queue_id)) is not None
            if counts and await _is_unread(broker, topic, queue_id, readers.get(topic, ()), pace):
                return True
    return False


async def _is_unread(broker: BrokerState, topic: str, queue_id: int, groups: Sequence[str], pace: Pace) -> bool:
    """All messages of a topic that no group consumes are unread. Dead letters are such messages."""
    disk = broker.host.disk
    if (queue := await loaded(disk, partial(broker.store.find_queue, topic, queue_id))) is None:
        return False
    if not groups:
        return await loaded(disk, partial(broker.compaction.min_offset, topic, queue_id)) < queue.index.max_offset
    async for group in paced(groups, pace):
        if await loaded(disk, partial(_has_lag, broker, group, topic, queue_id)):
            return True
    return False


def _has_lag(broker: BrokerState, group: str, topic: str, queue_id: int) -> bool:
    if (queue := broker.store.find_queue(topic, queue_id)) is None:  # the topic was deleted meanwhile
        return False
    its = owed(broker, group, topic, queue)
    return its.in_flight + its.ready > 0
