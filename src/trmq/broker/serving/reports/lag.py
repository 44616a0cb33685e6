"""The lag of a consumer group: the messages that it still has to finish, whether it is online or not.

    lag = in flight (given to a consumer, not finished) + ready (waits for a consumer)

Metrics, the diagnosis, a drain, trmq's commands and those of Apache all count here. The lag of a group that a topic's rule names is
what the cleaner keeps for it (`kept_offset`), without the fetched messages that its filter rejects.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import trio

from trmq.broker.base.reading_rule import unless_damaged
from trmq.broker.features.pop.progress import Place, Progress
from trmq.broker.features.pop.search import YOUNG_BYTES
from trmq.broker.features.retention.subscribers import is_kept_for, kept_offset, reads_since_ms
from trmq.broker.services.clients.offset_watch import Unwanted
from trmq.broker.services.clients.registry import Clients
from trmq.broker.services.clients.subscription import Subscription
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.errors import CorruptRecord, RemoteProtocolError
from trmq.log import Queue
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.message import RETRY_PREFIX
from trmq.remoting import Connection
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps
from trmq.wire.lite import BIND_TOPIC
from trmq.wire.retention import RetentionRule


class Owed(NamedTuple):
    """A group's lag in one queue.

    `oldest` is the offset of the first unfinished message, and `unfetched` that of the first one never fetched. `popped` is the group's pop
    state, if the numbers come from it.
    """

    oldest: int
    unfetched: int
    end: int
    in_flight: int
    ready: int
    popped: Progress | None
    may_shrink: bool = False
    """The group's filter has not been tried on all fetched messages yet. The next call goes on."""


def known_topics(offsets: OffsetTable, topics: TopicTable, only: str | None = None) -> Steps[dict[str, list[str]]]:
    """For each group, or `only` one: the topics in which it has offsets, which it has once subscribed to, or which are kept for it."""
    pace = Pace()
    found: dict[str, list[str]] = {}
    for table in offsets.table, offsets.began:
        for key in list(table):
            if (only is None or key.endswith(only)) and (table is offsets.table or key not in offsets.table):
                topic, _, group = key.rpartition("@")
                if only is None or group == only:
                    found.setdefault(group, []).append(topic)
            if pace.due():
                yield
    for topic in list(topics.with_retention):
        for group in _kept_for(topics, topic):
            if only in (None, group) and offsets.since_ms(group, topic) is None:
                found.setdefault(group, []).append(topic)
        if pace.due():
            yield
    return found


def _kept_for(topics: TopicTable, topic: str) -> tuple[str, ...]:
    """The groups for which the topic's retention rule keeps messages until they are read."""
    config = topics.get(topic)
    return () if config is None else RetentionRule.of(config.attributes).groups


def consumed_topics(broker: BrokerProcess, group: str, known: Iterable[str]) -> list[str]:
    """The topics in which a group has a lag. `known` are its `known_topics`."""
    online = broker.clients.consumers.get(group)
    settings = broker.groups.get(group)
    if settings is not None and BIND_TOPIC in settings.attributes:  # its progress is in lite topics, and not in offsets
        return [topic for topic in sorted(known) if topic in broker.topics and broker.offsets.queues_of(group, topic)]
    if online is not None and online.all_broadcast:  # each member keeps its own offsets. Those here are from before.
        return sorted(topic for topic in known if group in _kept_for(broker.topics, topic))
    subscribed = () if online is None else online.subscriptions
    topics = {*known, *(topic for topic in subscribed if not topic.startswith(RETRY_PREFIX))}
    return sorted(topic for topic in topics if topic in broker.topics and not _has_left(broker.clients, broker.topics, group, topic))


def _has_left(clients: Clients[Connection], topics: TopicTable, group: str, topic: str) -> bool:
    """Whether the group has stopped subscribing to the topic, so that it has no lag there.

    Retry topics are an exception, because a pop needs no subscription to them. So is a topic that is kept for the group, which may
    subscribe with its next release.
    """
    return clients.has_left(group, topic) and not topic.startswith(RETRY_PREFIX) and group not in _kept_for(topics, topic)


def owed(opened: OpenStore, group: str, topic: str, queue: Queue) -> Owed:
    """Compute the group's lag in one queue. This may read the disk for a group with a filter, or without an offset in the queue."""
    broker = opened.broker
    queue_id = queue.queue_id
    end = queue.index.max_offset
    is_kept = is_kept_for(broker.topics, group, topic)
    committed = kept_offset(broker.offsets, group, topic, queue_id) if is_kept else broker.offsets.query(group, topic, queue_id)
    first = opened.compaction.min_offset(topic, queue_id)
    oldest = min(end, max(first, _start(opened, group, topic, queue) if committed is None else committed))
    popped = opened.pops.table.get(Place(group, topic, queue_id))
    if popped is not None and popped.floor == oldest:
        unfetched = min(end, popped.next)
        due = len(popped.due)
        return Owed(oldest, unfetched, end, len(popped.leases) - due, due + end - unfetched, popped)
    unfetched = min(end, max(oldest, broker.offsets.pulled.query(group, topic, queue_id) or 0))
    may_shrink = False
    if oldest < unfetched and (unwanted := _unwanted(opened, group, queue, range(oldest, unfetched))) is not None:
        oldest = min(unwanted.offsets.stop, unfetched)
        may_shrink = oldest < unfetched and not unwanted.is_whole and group in broker.clients.consumers
    return Owed(oldest, unfetched, end, in_flight=unfetched - oldest, ready=end - unfetched, popped=None, may_shrink=may_shrink)


def first_wanted(opened: OpenStore, group: str, queue: Queue) -> tuple[int, bool]:
    """For retention: the group's first unfinished message that its filter has not rejected, and whether a further call may find a later."""
    found = owed(opened, group, queue.topic, queue)
    return found.oldest if opened.broker.offsets.query(group, queue.topic, queue.queue_id) is not None else 0, found.may_shrink


def _unwanted(opened: OpenStore, group: str, queue: Queue, fetched: range) -> Unwanted | None:
    """Find the messages at the start of `fetched` that the group's filter rejects. Each call reads as much as one pull.

    Java's lite pull consumer commits only behind a message that it has returned, so its offset stays before these.
    """
    broker = opened.broker
    by_queue = broker.housekeeping.offset_watch.track(f"{queue.topic}@{group}", trio.current_time()).unwanted
    known = by_queue.get(queue.queue_id)
    online = broker.clients.consumers.get(group)
    if known is not None and (known.queue_number, known.offsets.start) != (queue.number, fetched.start):
        known = None
    if online is None:
        return known
    subscription = online.subscriptions.get(queue.topic)
    if subscription is None or online.conflicts or not _has_filter(subscription):
        by_queue.pop(queue.queue_id, None)
        return None
    if known is None or not known.subscription.selects_like(subscription):
        known = Unwanted(queue.number, subscription, range(fetched.start, fetched.start), is_whole=False)
    if not known.is_whole and (offset := known.offsets.stop) < fetched.stop:
        try:
            pull = opened.compaction.pull(queue.topic, queue.queue_id, offset, 1, 1, subscription.filter, unpacks=False)
        except (CorruptRecord, Damaged, *UNUSABLE):  # what cannot be judged counts as lag
            return None
        stop = max(offset, pull.next_offset - pull.count)
        known = by_queue[queue.queue_id] = known._replace(offsets=range(fetched.start, stop), is_whole=bool(pull.count) or stop == offset)
    return known


def _has_filter(subscription: Subscription) -> bool:
    try:
        return subscription.filter is not None
    except RemoteProtocolError:  # the group gets nothing until its expression is corrected
        return False


def _start(opened: OpenStore, group: str, topic: str, queue: Queue) -> int:
    """The offset at which a group without a committed offset would begin.

    It gets all of a young queue (`YOUNG_BYTES`). Of another queue, it gets the messages since it has subscribed.
    """
    broker = opened.broker
    index = queue.index
    since_ms = reads_since_ms(broker.topics, broker.groups, broker.offsets, group, topic)
    first = index.unit(0) if index.min_offset == 0 else None
    if not since_ms or topic.startswith(RETRY_PREFIX) or (first is not None and opened.store.max_phy - first[0] <= YOUNG_BYTES):
        return 0
    return unless_damaged(opened.compaction.offset_by_time, topic, queue.queue_id, since_ms) or 0
