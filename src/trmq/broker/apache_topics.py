"""A slave finds out which topics and queues an Apache master has removed.

That master names no removals, and its table may be older than its log: as a slave, it copied the table only every 10 s. So absence from
the table is no proof. There are two proofs: the same master has listed the topic or queue before, or it has dropped the topic's queues.
Without a proof the slave keeps the messages, and shows them when it becomes the master (`loading`).

The slave does not give a missing topic to its master. An Apache broker that has copied a deletion also has queues without an entry.

Source: `SlaveSynchronize#syncTopicConfig`, `AdminBrokerProcessor#deleteTopicInBroker`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

import trio

from trmq.log import Store
from trmq.log.cold_reads import loaded
from trmq.log.index_files import UNUSABLE
from trmq.message import COMPACTED_TOPIC
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable, TopicConfig
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import OffsetResponse

from .deletion import removal
from .state import BrokerState
from .table_source import TableSource
from .topics import LOOKS_A_STEP, width

logger = logging.getLogger("trmq.replica")


class ApacheTopics:
    def __init__(self, broker: BrokerState, source: TableSource) -> None:
        self._broker, self._source = broker, source
        self.copied_in: int | None = None
        """The link in which this slave got its table."""
        self._hidden: set[str] = set()
        """The topics that have messages, but that the master does not list."""

    async def compare(self, listed: dict[str, TopicConfig], end: int, link: int) -> set[str]:
        """Returns the names for `DeletedTopics` of all that the master has removed. Adds the slave's entries of hidden topics to `listed`.

        `end` and `link` are from before the request for that table."""
        topics, indexes, same_master = self._broker.topics, self._broker.store.indexes, link == self.copied_in
        removed, narrower = set[str](), dict[str, int]()
        for number, (topic, own) in enumerate(list(topics.table.items()), 1):
            if not number % LOOKS_A_STEP:
                await trio.lowlevel.checkpoint()
            theirs = listed.get(topic)
            if topic in topics.system or (theirs is not None and width(theirs) >= width(own)):
                continue
            if same_master and topic not in self._hidden:
                removed.add(topic if theirs is None else removal(topic, width(theirs)))
            elif theirs is not None:
                narrower[topic] = width(theirs)
        unlisted = indexes.topics().difference(listed, topics.system, removed, (COMPACTED_TOPIC,))
        dropped, hidden = await self._judge(unlisted, end) if unlisted else (set(), {})
        for topic, ids in indexes.of_topics(narrower).items() if narrower else ():
            if max(ids) >= narrower[topic]:
                _warn(topic, narrower[topic], max(ids))
        for topic, last in hidden.items():
            if not same_master or topic not in self._hidden:
                _warn(topic, 0, last)
            if topic in topics:
                listed[topic] = topics.table[topic]
        self._hidden = set(hidden)
        return removed | dropped

    async def _judge(self, unlisted: set[str], end: int) -> tuple[set[str], dict[str, int]]:
        """Of the topics with messages below `end`: those whose queues the master has dropped, and the others with their last queue id."""
        store, dropped, hidden = self._broker.store, set[str](), dict[str, int]()
        dispatched = min(end, store.confirm)
        info = await self._source.ask(RequestCode.GET_BROKER_RUNTIME_INFO)
        table = decode_body(info.body, KVTable).table
        low, behind = (
            int(text) if (text := table.get(key, "")).isdecimal() else 0 for key in ("commitLogMinOffset", "dispatchBehindBytes")
        )
        for topic, ids in store.indexes.of_topics(unlisted).items():
            if await self._has_dropped(topic, ids, low, dispatched - behind):
                dropped.add(topic)
                continue
            for queue_id in sorted(ids, reverse=True):
                await trio.lowlevel.checkpoint()
                if await loaded(store.disk, partial(began_below, store, topic, queue_id, end)):
                    hidden[topic] = queue_id
                    break
        return dropped, hidden

    async def _has_dropped(self, topic: str, ids: Iterable[int], low: int, dispatched: int) -> bool:
        """Ask for one queue that the master must have had: its log begins at `low`, and its queues reach up to `dispatched`."""
        store = self._broker.store

        def had(queue_id: int) -> bool:
            with suppress(*UNUSABLE):
                queue = store.queue(topic, queue_id)
                return queue is not None and queue.holds_below(1, dispatched) and not store.min_phy < queue.end_phy <= low
            return False

        for queue_id in ids:
            await trio.lowlevel.checkpoint()
            if await loaded(store.disk, partial(had, queue_id)):
                answer = await self._source.ask(RequestCode.GET_MAX_OFFSET, {"topic": topic, "queueId": str(queue_id)})
                return not answer.header(OffsetResponse).offset
        return False


def began_below(store: Store, topic: str, queue_id: int, end: int) -> bool:
    """Whether the queue got a message below log offset `end`."""
    with suppress(*UNUSABLE):
        queue = store.queue(topic, queue_id)
        return queue is not None and queue.holds_below(1, end)
    return True


def _warn(topic: str, first: int, last: int) -> None:
    logger.warning(
        "the table of Apache's master hides the messages in the queues %d to %d of topic %s: give the topic %d read queues there, or "
        "make a trmq broker the master",
        first,
        last,
        topic,
        last + 1,
    )
