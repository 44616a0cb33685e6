"""The lag of a consumer group: the messages that it still has to finish, whether it is online or not.

    lag = in flight (given to a consumer, not finished) + ready (waits for a consumer)

Metrics, trmq's commands and those of Apache all count here.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from trmq.broker.pop.progress import Place, Progress
from trmq.broker.pop.search import YOUNG_BYTES
from trmq.broker.retention.holding import reads_since_ms
from trmq.broker.state import BrokerState
from trmq.log import Queue
from trmq.message import RETRY_PREFIX
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps
from trmq.wire.lite import BIND_TOPIC


class Owed(NamedTuple):
    """Of one queue. `oldest` is the offset of the first unfinished message, and `unfetched` that of the first one never fetched."""

    oldest: int
    unfetched: int
    end: int
    in_flight: int
    ready: int
    popped: Progress | None


def known_topics(broker: BrokerState, only: str | None = None) -> Steps[dict[str, list[str]]]:
    """For each group, or `only` one: the topics in which it has offsets, or which it has once subscribed to."""
    offsets, pace = broker.offsets, Pace()
    found: dict[str, list[str]] = {}
    for table in offsets.table, offsets.began:
        for key in list(table):
            if (only is None or key.endswith(only)) and (table is offsets.table or key not in offsets.table):
                topic, _, group = key.rpartition("@")
                if only is None or group == only:
                    found.setdefault(group, []).append(topic)
            if pace.due():
                yield
    return found


def consumed_topics(broker: BrokerState, group: str, known: Iterable[str]) -> list[str]:
    """The topics in which a group has a lag. `known` are its `known_topics`."""
    online, settings = broker.clients.consumers.get(group), broker.groups.get(group)
    if settings is not None and BIND_TOPIC in settings.attributes:  # its progress is in lite topics, and not in offsets
        return [topic for topic in sorted(known) if topic in broker.topics and broker.offsets.queues_of(group, topic)]
    if online is not None and online.broadcasting:  # each member keeps its own offsets. Those here are from before.
        return []
    subscribed = () if online is None else online.subscriptions
    topics = {*known, *(topic for topic in subscribed if not topic.startswith(RETRY_PREFIX))}
    return sorted(topic for topic in topics if topic in broker.topics and not _has_left(broker, group, topic))


def _has_left(broker: BrokerState, group: str, topic: str) -> bool:
    """A pop needs no subscription to retries."""
    return broker.clients.has_left(group, topic) and not topic.startswith(RETRY_PREFIX)


def owed(broker: BrokerState, group: str, topic: str, queue: Queue) -> Owed:
    """It may read the disk for a queue in which the group has no offset."""
    queue_id, end = queue.queue_id, queue.index.max_offset
    committed = broker.offsets.query(group, topic, queue_id)
    first = broker.compaction.min_offset(topic, queue_id)
    oldest = min(end, max(first, _start(broker, group, topic, queue) if committed is None else committed))
    popped = broker.pops.table.get(Place(group, topic, queue_id))
    if popped is not None and popped.floor == oldest:
        unfetched, due = min(end, popped.next), len(popped.due)
        return Owed(oldest, unfetched, end, len(popped.leases) - due, due + end - unfetched, popped)
    unfetched = min(end, max(oldest, broker.offsets.query_pull(group, topic, queue_id) or 0))
    return Owed(oldest, unfetched, end, unfetched - oldest, end - unfetched, None)


def _start(broker: BrokerState, group: str, topic: str, queue: Queue) -> int:
    """A group without an offset gets all of a young queue, and of another one the messages since it has subscribed."""
    index, since_ms = queue.index, reads_since_ms(broker.topics, broker.offsets, group, topic)
    first = index.unit(0) if index.min_offset == 0 else None
    if not since_ms or topic.startswith(RETRY_PREFIX) or (first is not None and broker.store.max_phy - first[0] <= YOUNG_BYTES):
        return 0
    return broker.compaction.offset_by_time(topic, queue.queue_id, since_ms)
