"""# Dispatch: queues are built from the commit log

A broker stores and delivers messages, and a producer chooses a queue for each message (ref:articles#components). A topic has queues on
several broker groups (ref:articles#sending). Consumers therefore read each queue separately. The cited articles do not say that all queues
of a broker share one commit log, or how the broker finds the messages of a queue.

A consume queue is the index of one queue: entry *i* points to the record with queue offset *i* in the commit log. The broker builds the
consume queues by reading the commit log in order. This step is called *dispatch*. It goes only up to the *confirm offset*, the position in
the commit log up to which consumers may read. If the consume queues are deleted, the broker can rebuild them.

The clauses of this page are also based on the classes `ReputMessageService` and `ConsumeQueue` in Apache RocketMQ's source code, and on the
description of Apache RocketMQ in ref:ha-semantics#C2.

**Not promised**:

- The broker does not have to flush a consume queue to the disk before it flushes the commit log. The broker can always rebuild a consume
  queue from the commit log.
- The records of one queue may lie far apart in the commit log.
- At the moment when the broker acknowledges a send, consumers may not yet be able to read the message. They can read it within a second
  (P-CQ-4), unless they must wait for a flush (P-FLUSH-2) or for a slave (P-ACK-11).
"""

from __future__ import annotations

from collections.abc import Iterable

from trmq_specs.clause import STOPS, Witnesses, clause
from trmq_specs.history import (
    History,
    PutAccepted,
    PutRefused,
    QueueEntry,
    QueueName,
    QueuesRemoved,
    RecordDelivered,
    StoreIdle,
    StoreSnapshot,
    StoreStopped,
)

QUEUE = "org.apache.rocketmq.store.ConsumeQueue"
DISPATCH_BOUND_S = 1.0


class Rebuilt:
    """Model: the consume queues, built from the commit log alone. Each record has one entry, at the record's queue offset."""

    def __init__(self, image: StoreSnapshot) -> None:
        self.entries: dict[QueueName, list[QueueEntry]] = {queue: [] for queue in image.queues}
        for r in image.records:
            self.entries.setdefault(r.queue, []).append(QueueEntry(r.queue_offset, r.position, r.size, tags_agree=True))

    def true(self, queue: QueueName, unit: QueueEntry) -> bool:
        """Whether this entry of the queue's files describes a record of that queue correctly."""
        return unit in self.entries[queue]

    def whole(self, queue: QueueName, units: Iterable[QueueEntry]) -> bool:
        """Whether each record of the queue has exactly one entry among `units`."""
        return sorted(unit.phy_offset for unit in units) == [unit.phy_offset for unit in self.entries[queue]]


@clause(
    "P-CQ-1",
    "Entry i of a consume queue (the index of one queue) points to the record in the commit log that has the same topic and queue, and "
    "the queue offset i. The size and the tags in the entry agree with that record. Exception: in the broker's internal topics for "
    "delayed and scheduled messages, an entry of a consume queue contains the time of delivery instead of the tags. Exception: in a batch "
    "topic, one record can contain a whole batch of messages. The consume queue then has one entry for each message of that record. "
    "Instead of the tags, these entries contain a fixed value that means 'part of a batch'. A tag filter still works, because the broker "
    "unpacks the batch for it.",
    source=QUEUE,
    mutants=("wrong_tags",),
)
def entries_are_true(history: History) -> Witnesses:
    for image in history.all(StoreSnapshot):
        rebuilt = Rebuilt(image)
        for queue, state in image.queues.items():
            yield from ((unit, rebuilt.true(queue, unit)) for unit in state.units)


@clause(
    "P-CQ-2",
    "A consume queue (the index of one queue) has exactly one entry for each record of that queue in the commit log. Exception: in a "
    "batch topic, one record can contain a whole batch of messages. The consume queue then has one entry for each message of that record. "
    "Exception: a record gets its entry in the consume queue only when consumers may read it. For that, the broker may have to wait for a "
    "flush (P-FLUSH-2) or for a slave (P-ACK-11). Exception: a record that is marked as a prepared or rolled-back transaction has no "
    "entry in a consume queue, so consumers do not get it.",
    source=QUEUE,
    mutants=("dispatch_twice",),
)
def one_entry_each(history: History) -> Witnesses:
    for image in history.all(StoreSnapshot):
        rebuilt = Rebuilt(image)
        for queue in rebuilt.entries:
            yield queue, queue in image.queues and rebuilt.whole(queue, image.queues[queue].units)


@clause(
    "P-CQ-3",
    "If the broker builds the entries of the consume queues (the indexes of the queues) for a part of the commit log a second time, "
    "nothing changes: a record keeps the same entry across restarts.",
    source=QUEUE + "#putMessagePositionInfo",
    mutants=("dispatch_twice",),
    faults=STOPS,
)
def dispatch_is_idempotent(history: History) -> Witnesses:
    before: dict[tuple[object, str], list[QueueEntry]] = {}  # (queue, message) → its entries at the previous start
    for image in history.all(StoreSnapshot):
        names = {r.position: r.id for r in image.records}
        now: dict[tuple[object, str], list[QueueEntry]] = {}
        for queue, state in image.queues.items():
            for unit in state.units:
                now.setdefault((queue, names.get(unit.phy_offset, "?")), []).append(unit)
        for key in now.keys() & before.keys():
            yield key, now[key] == before[key] and len(now[key]) == 1
        before = now


@clause(
    "P-CQ-4",
    "When the broker has stored no new message for 1 s, each consume queue (the index of one queue) has an entry for each message of that "
    "queue. After the broker has refused a message for a queue, or has stopped, this holds again once the broker stores the next message "
    "in that queue. Exception: a record gets its entry in the consume queue only when consumers may read it. For that, the broker may "
    "have to wait for a flush (P-FLUSH-2) or for a slave (P-ACK-11).",
    source="org.apache.rocketmq.store.DefaultMessageStore",
    kind="eventually",
    mutants=("dispatch_stops",),
)
def dispatch_catches_up(history: History) -> Witnesses:
    ends: dict[object, int] = {}
    for event in history.events:
        if isinstance(event, PutAccepted):
            ends[event.queue] = event.queue_offset + 1
        elif isinstance(event, PutRefused):
            ends.pop(event.queue, None)
        elif isinstance(event, StoreStopped):
            ends.clear()
        elif isinstance(event, StoreIdle) and event.seconds >= DISPATCH_BOUND_S:
            for queue, end in ends.items():
                yield queue, event.queue_ends.get(queue) == end  # type: ignore[call-overload]


@clause(
    "P-CQ-5",
    "A consumer never receives a record that ends beyond the confirm offset, which is the position in the commit log up to which "
    "consumers may read.",
    source="CommitLog#getConfirmOffset",
    mutants=("dispatch_ignores_confirm",),
)
def nothing_beyond_confirm(history: History) -> Witnesses:
    for event in history.all(RecordDelivered):
        yield event, event.end <= event.confirm


@clause(
    "P-CQ-6",
    "If the consume queues (the indexes of the queues) are deleted and the broker rebuilds them from the commit log, they are the same as "
    "before.",
    source=QUEUE,
    mutants=("rebuild_differs",),
)
def rebuilt_queues_are_equal(history: History) -> Witnesses:
    last: StoreSnapshot | None = None
    removed = False
    for event in history.events:
        if isinstance(event, PutAccepted):
            # The log has grown, so the next snapshot cannot be compared with the previous one.
            last = None
        elif isinstance(event, QueuesRemoved):
            removed = True
        elif isinstance(event, StoreSnapshot):
            if last is not None and removed:
                yield event.max_phy, event.queues == last.queues
                yield "keys", all(r.by_key for r in event.records)
            last = event
            removed = False


@clause(
    "P-CQ-7",
    "The minimum offset that a broker reports to consumers for a queue is never greater than the queue's maximum offset. The messages "
    "that consumers receive lie between these two offsets. Neither offset decreases until the broker restarts. Exception: a queue's "
    "offsets can also decrease when its topic is deleted, or when the broker truncates its commit log to follow another master.",
    source=QUEUE,
    mutants=("max_offset_back",),
)
def ends_only_grow(history: History) -> Witnesses:
    for incarnation in history.incarnations():
        last: dict[object, tuple[int, int]] = {}  # queue → the (min, max) that a consumer saw last
        for event in incarnation:
            if isinstance(event, RecordDelivered):
                low, high = last.get(event.queue, (0, 0))
                grown = low <= event.min_offset <= event.max_offset and high <= event.max_offset
                yield event, grown and event.min_offset <= event.queue_offset < event.max_offset
                last[event.queue] = (event.min_offset, event.max_offset)
