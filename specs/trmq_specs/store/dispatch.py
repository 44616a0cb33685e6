"""# Dispatch: queues are built from the log

A broker stores and delivers messages, and a producer chooses a queue for each message (ref:articles#components). A topic has queues on
several broker groups (ref:articles#sending). Consumers therefore read by queue. The articles do not say that all queues share one log, or
how a queue finds its messages.

A consume queue is an index: entry *i* points to the record with queue offset *i*. The broker builds it from the log, in order, up to the
confirm offset. It can be deleted and rebuilt.

Other sources: `ReputMessageService` and `ConsumeQueue` of Apache RocketMQ; ref:ha-semantics#C2.

**Not promised**:

- That the index is durable before the log. It can always be rebuilt.
- That the records of a queue are close together in the log.
- That a message is readable at the moment of its acknowledgement. It is within a second (P-CQ-4).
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
    """Model: the queues built from the log alone, with one entry per record at the record's queue offset."""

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
    "Entry i of a queue points to the record with that topic, queue and queue offset i, with its size and tags.",
    source=QUEUE,
    mutants=("wrong_tags",),
)
def entries_are_true(history: History) -> Witnesses:
    for image in history.all(StoreSnapshot):
        rebuilt = Rebuilt(image)
        for queue, state in image.queues.items():
            yield from ((unit, rebuilt.true(queue, unit)) for unit in state.units)


@clause("P-CQ-2", "There is exactly one entry for each record of the queue.", source=QUEUE, mutants=("dispatch_twice",))
def one_entry_each(history: History) -> Witnesses:
    for image in history.all(StoreSnapshot):
        rebuilt = Rebuilt(image)
        for queue in rebuilt.entries:
            yield queue, queue in image.queues and rebuilt.whole(queue, image.queues[queue].units)


@clause(
    "P-CQ-3",
    "Dispatching a part of the log again changes nothing: a record keeps the same entry across restarts.",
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
    "At most 1 s after the last put each queue has an entry for each of its messages. After a refused put or a stop, this holds from the "
    "queue's next put.",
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
    "A consumer never gets a record that ends beyond the confirm offset.",
    source="CommitLog#getConfirmOffset",
    mutants=("dispatch_ignores_confirm",),
)
def nothing_beyond_confirm(history: History) -> Witnesses:
    for event in history.all(RecordDelivered):
        yield event, event.end <= event.confirm


@clause("P-CQ-6", "Queues that are deleted and rebuilt from the log are the same.", source=QUEUE, mutants=("rebuild_differs",))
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
    "Consumers see min <= max for a queue, and their messages lie between the two. Neither decreases until the broker restarts.",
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
