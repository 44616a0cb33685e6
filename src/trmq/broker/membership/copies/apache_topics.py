"""A slave finds out which topics and queues an Apache master has removed.

That master names no removals, and its table may be older than its log: as a slave, it copied the table only every 10 s. So absence from
the table is no proof. There are two proofs: the same master has listed the topic or queue before, or it has dropped the topic's queues.
After a new link, a master counts as the same if it has the same address and no older table. The version alone is no proof, because a
promoted slave continues its master's version.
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

from trmq.broker.serving.upkeep.removed_queues import began_below
from trmq.broker.tables.deletion import removal
from trmq.broker.tables.topics import Copied, TopicTable, width
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNUSABLE
from trmq.message import UNLISTED_TOPICS
from trmq.runtime.signals import paced
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import DataVersion, KVTable, TopicsAndDeleted
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import OffsetResponse

from .table_source import TableSource

logger = logging.getLogger("trmq.replica")


class ApacheTopics:
    """Compares a slave's topics and queues with the table of its Apache master.

    A topic is *hidden* if the slave has messages of it, and the master neither lists it nor is proven to have removed it.
    """

    def __init__(self, store: Store, topics: TopicTable, source: TableSource) -> None:
        self._store = store
        self._topics = topics
        self._source = source
        self.copied_in: int | None = None
        """The `TableSource.link` in which this slave last got the table."""

    async def compare(self, found: TopicsAndDeleted, end: int, link: int, master: str) -> tuple[set[str], Copied]:
        """Compare the master's table `found` with the local one, and add the slave's entries of hidden topics to `found`.

        Returns the names for `DeletedTopics` of all that the master has removed, and what to save with the table.

        `end` (the end of the local log), `link` and `master` are from before the request for that table.
        """
        topics = self._topics
        indexes = self._store.indexes
        listed = found.topic_config_table
        before = topics.copied or Copied()
        same_link = link == self.copied_in
        same_master = before.master == master and (same_link or _continues(before.version, found.data_version))
        was_hidden = set(before.hidden)
        since = before.since
        if topics.version.counter and not (same_master and was_hidden.isdisjoint(listed)):  # a new slave knows no other master
            since = max(end, self._source.end_at_join)
        removed = set[str]()
        narrower = dict[str, int]()
        async for topic, own in paced(list(topics.table.items())):
            theirs = listed.get(topic)
            if topic in topics.system or (theirs is not None and width(theirs) >= width(own)):
                continue
            if same_master and topic not in was_hidden:
                removed.add(topic if theirs is None else removal(topic, width(theirs)))
            elif theirs is not None:
                narrower[topic] = width(theirs)
        unlisted = indexes.topics().difference(listed, topics.system, removed, UNLISTED_TOPICS)
        dropped, hidden = await self._judge(unlisted, end) if unlisted else (set(), {})
        for topic, ids in indexes.of_topics(narrower).items() if narrower else ():
            if max(ids) >= narrower[topic]:
                _warn(topic, narrower[topic], max(ids))
        for topic, last in hidden.items():
            if not same_link or topic not in was_hidden:
                _warn(topic, 0, last)
            if topic in topics:
                listed[topic] = topics.table[topic]
        return removed | dropped, Copied(master, found.data_version, since, sorted(hidden))

    async def _judge(self, unlisted: set[str], end: int) -> tuple[set[str], dict[str, int]]:
        """Divide the unlisted topics into those whose queues the master has dropped, and the hidden ones.

        Only messages below log offset `end` count. Each hidden topic comes with the last queue id that has such a message.
        """
        store = self._store
        dropped = set[str]()
        hidden = dict[str, int]()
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
        """Whether the master has dropped the topic's queues: it reports the end 0 for one queue that it must have had.

        The master's log begins at `low`, and its queues reach up to `dispatched`. False if there is no such queue to ask for.
        """
        store = self._store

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


def _continues(before: DataVersion, now: DataVersion) -> bool:
    """Whether `now` may be the same or a later version of the same master's table."""
    return now.state_version == before.state_version and now.counter >= before.counter and now.timestamp >= before.timestamp


def _warn(topic: str, first: int, last: int) -> None:
    logger.warning(
        "the topic configuration of Apache's master hides the messages in the queues %d to %d of topic %s from consumers, because it "
        "lacks these queues: give the topic %d read queues at that master, or make a trmq broker the master",
        first,
        last,
        topic,
        last + 1,
    )
