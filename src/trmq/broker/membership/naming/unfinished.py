"""Finds out whether a master has unfinished messages: waiting ones, or those that a group has not read.

`roster` publishes that at the name servers. So it is known even while the broker group is down.

A queue is *closed* if it has files, but the store has not opened them. `Store.find_queue` opens it, which may read the disk. `opened` is
the `OpenStore`, and `opened_max` limits the closed queues that one search opens.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.turns import finished
from trmq.broker.features.feature import HEAD_START_S
from trmq.broker.serving.reports.lag import consumed_topics, known_topics, owed
from trmq.broker.state.open_store import OpenStore
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import width
from trmq.errors import LogError
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.message import HALF_TOPIC, REPLY_TOPIC_SUFFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.names import is_system_topic

MANY_QUEUES = 256
"""With more queues, a search waits for a new master's head start, and looks at the offsets before it opens a queue."""


async def find_unfinished(opened: OpenStore, opened_max: int | None) -> bool | None:
    """Whether there are unfinished messages. None if the search cannot tell.

    It opens at most `opened_max` closed queues. If that is None, it opens none, and only the open queues count. `roster` passes None
    after a search has found all queues finished, because only a queue in use can change.
    """
    with suppress(LogError):  # the readers of a damaged queue report it
        is_loaded = await _is_loaded(opened)
        found = await _has_waiting(opened) or await _has_unread(opened, opened_max)
        if found or is_loaded:
            return found
    return None


async def _end_of(store: Store, topic: str, queue_id: int) -> int:
    """The queue offset after the queue's last message. 0 if there is no such queue."""
    queue = await loaded(store.disk, partial(store.find_queue, topic, queue_id))
    return 0 if queue is None else queue.index.max_offset


async def _is_loaded(opened: OpenStore) -> bool:
    """Whether this master has read its timers and transactions. A new master registers before that."""
    timers_end = await _end_of(opened.store, TIMER_TOPIC, 0)
    halves_end = await _end_of(opened.store, HALF_TOPIC, 0)
    scanned = 0 if opened.timers.pending is None else opened.timers.pending.scanned
    return scanned >= timers_end and (opened.transactions.ledger is not None or not halves_end)


async def _has_waiting(opened: OpenStore) -> bool:
    """Whether there are delayed messages, pending timers or open transactions."""
    # A level's `offset` is that of its next message to deliver.
    for level in list(opened.delay.levels):
        if await _end_of(opened.store, SCHEDULE_TOPIC, level.queue_id) > level.offset:
            return True
    # A recalled timer counts until it is due. The recalls cannot be subtracted, because one may be repeated or cancel nothing.
    pending = opened.timers.pending
    has_timers = pending is not None and (any(pending.timers.values()) or bool(pending.progress.owed))
    return has_timers or any(opened.transactions.parts())


async def _has_unread(opened: OpenStore, opened_max: int | None) -> bool | None:
    """Whether some queue has an unread message. None if the answer needs more than `opened_max` closed queues."""
    broker = opened.broker
    indexes = opened.store.indexes
    unopened = 0  # the queues that were closed when the search came to them, including those that it has then opened
    is_large = len(indexes) > MANY_QUEUES
    # A new master first serves its slaves and its first sends. But a broker that is closing its store does not wait: its last search has
    # a time limit.
    if is_large and not broker.rounds.closes_store:
        await trio.sleep_until(broker.rounds.serves_since + HEAD_START_S)
    readers = dict[str, list[str]]()
    pace = Pace()
    # `finished` runs the steps of `known_topics` to their end. `consumed_topics` then gives the topics in which the group can have a lag.
    async for group, known in paced((await finished(known_topics(broker.offsets, broker.topics))).items(), pace):
        for topic in consumed_topics(broker, group, known):
            readers.setdefault(topic, []).append(group)
    async for topic in paced(list(broker.topics.table), pace):
        if (config := broker.topics.table.get(topic)) is None or is_system_topic(topic) or topic.endswith(REPLY_TOPIC_SUFFIX):
            continue
        # This saves opening the queues of a topic that is read to its end.
        ends = {queue_id: end for queue_id in range(width(config)) if (end := indexes.known_end(topic, queue_id))}
        if is_large and _is_at_ends(broker.offsets, topic, ends, readers.get(topic, ())):
            continue
        async for queue_id in paced(range(width(config)), pace):
            if (topic, queue_id) in indexes.closed:
                unopened += 1
                if opened_max is None or unopened > opened_max:
                    continue
            if await _is_unread(opened, topic, queue_id, readers.get(topic, ()), pace):
                return True
    return False if opened_max is None or unopened <= opened_max else None


def _is_at_ends(offsets: OffsetTable, topic: str, ends: dict[int, int], groups: Sequence[str]) -> bool:
    """Whether the offsets alone show that the topic has no unread message."""
    return all(ends.items() <= offsets.queues_of(group, topic).items() for group in groups) if groups else not ends


async def _is_unread(opened: OpenStore, topic: str, queue_id: int, groups: Sequence[str], pace: Pace) -> bool:
    """Whether this queue has a message that one of `groups` has not finished.

    All messages of a topic that no group consumes are unread. Dead letters are such messages.
    """
    disk = opened.store.disk
    if (queue := await loaded(disk, partial(opened.store.find_queue, topic, queue_id))) is None:
        return False
    has_expired = 0 < queue.index.max_offset == queue.index.min_offset and not opened.compaction.used
    if not groups or has_expired:
        return await loaded(disk, partial(opened.compaction.min_offset, topic, queue_id)) < queue.index.max_offset
    async for group in paced(groups, pace):
        if await loaded(disk, partial(_has_lag, opened, group, topic, queue_id)):
            return True
    return False


def _has_lag(opened: OpenStore, group: str, topic: str, queue_id: int) -> bool:
    if (queue := opened.store.find_queue(topic, queue_id)) is None:  # the topic was deleted meanwhile
        return False
    its = owed(opened, group, topic, queue)
    return its.in_flight + its.ready > 0
