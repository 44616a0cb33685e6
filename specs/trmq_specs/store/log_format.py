"""# The log and its records

A broker stores messages on disk and answers queries for them (ref:articles#components). Master and slave each have a commit log of data
files (ref:articles#pairing), and the master stores a message at once (ref:articles#master-slave). The articles do not describe the format.
Its sources are `CommitLog` and `MessageDecoder` of Apache RocketMQ, and ref:ha-semantics#C1.

A broker keeps all messages in one append-only commit log, divided into segments of equal size. Each record contains its size, its physical
offset, its queue and its queue offset. The log alone is therefore enough to rebuild the queues.

**Not promised**:

- That store timestamps grow strictly.
- That a message with an unknown outcome is in the log, or that it is not.
- That an unanswered batch is complete after a crash. A prefix of it remains.
- That a put refused for lack of space stays absent if the power fails before the next flush.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from trmq_specs.clause import Witnesses, clause
from trmq_specs.history import (
    DiskRecord,
    FeatureEvent,
    FlushReported,
    History,
    MessageViewed,
    PutAccepted,
    PutAnswered,
    PutRefused,
    RecordDelivered,
    StoreSnapshot,
    StoreStopped,
)

STORED = "ref:articles#components"
COMMITLOG = "org.apache.rocketmq.store.CommitLog"


@dataclass(frozen=True)
class ExpiredQueueResumed(FeatureEvent):
    """All records of a queue were durable and had expired, the last at the offset `last`. After a restart, a message got `resumed_at`."""

    last: int
    resumed_at: int


def records(history: History) -> Iterator[tuple[StoreSnapshot, DiskRecord]]:
    """Yields each record of each snapshot, with that snapshot."""
    return ((image, r) for image in history.all(StoreSnapshot) for r in image.records)


class QueueCounters:
    """Model: one counter per queue. A refused message gives its offset back. After a start, counting continues from the log."""

    def __init__(self) -> None:
        self.next: dict[object, int] = {}  # queue → its next offset
        self.given: dict[str, tuple[object, int]] = {}  # message → its queue and offset

    def expected(self, put: PutAccepted) -> int | None:
        """The queue offset that this put must get. None if the model knows no earlier message of its queue."""
        return self.next.get(put.queue)

    def step(self, event: object) -> None:
        if isinstance(event, PutAccepted):
            self.given[event.id] = (event.queue, event.queue_offset)
            self.next[event.queue] = event.queue_offset + 1
        elif isinstance(event, PutRefused) and event.id in self.given:
            queue, number = self.given.pop(event.id)
            self.next[queue] = min(self.next[queue], number)
        elif isinstance(event, StoreStopped):
            self.next.clear()
        elif isinstance(event, StoreSnapshot) and event.final:
            self.next = {r.queue: r.queue_offset + 1 for r in event.records}


@clause(
    "P-LOG-1",
    "Every record contains its own offset, its parts add up to its size, and it lies inside one segment.",
    source=COMMITLOG + "#checkMessageAndReturnSize",
    mutants=("wrong_phy_offset",),
)
def record_is_where_it_says(history: History) -> Witnesses:
    for image, r in records(history):
        inside = r.position // image.segment_size == (r.end - 1) // image.segment_size
        yield r, r.position == r.phy_offset and r.size == r.parts_size and inside


@clause(
    "P-LOG-2",
    "Every segment except the last is filled by records and one blank of at least 8 bytes that ends at the boundary.",
    source=COMMITLOG + "$DefaultAppendMessageCallback",
    mutants=("no_blank",),
)
def segments_are_tiled(history: History) -> Witnesses:
    for image in history.all(StoreSnapshot):
        size = image.segment_size
        # The start of each segment but the last.
        for base in range(image.min_phy, image.max_phy // size * size, size):
            blanks = [b for b in image.blanks if base <= b[0] < base + size]
            pieces = sorted([(r.position, r.size) for r in image.records if base <= r.position < base + size] + blanks)
            ends = [base, *(at + length for at, length in pieces)]
            tiled = all(end == at for end, (at, _) in zip(ends, pieces, strict=False))
            yield base, tiled and ends[-1] == base + size and len(blanks) == 1 and blanks[0][1] >= 8 and pieces[-1] == blanks[0]


@clause(
    "P-LOG-3",
    "A record that was delivered, or found by a start, never changes while the broker runs or across a kill. Across a power loss this "
    "holds for records found by a start, and under SYNC_FLUSH for delivered records.",
    source=COMMITLOG,
    mutants=("rewrite_alters",),
)
def seen_never_changes(history: History) -> Witnesses:
    found: dict[int, int] = {}  # log offset → the digest of the record that a start found there
    delivered: dict[int, int] = {}  # log offset → the digest of the record that a consumer got
    for event in history.events:
        if isinstance(event, RecordDelivered):
            if event.phy_offset in found or event.phy_offset in delivered:
                yield event, event.digest == found.get(event.phy_offset, delivered.get(event.phy_offset))
            delivered[event.phy_offset] = event.digest
        # Under ASYNC_FLUSH the power loss may take delivered records, and other records may then get their offsets.
        elif isinstance(event, StoreStopped) and event.how == "power" and not history.sync_flush:
            delivered = {at: d for at, d in delivered.items() if at in found}
        elif isinstance(event, StoreSnapshot):
            for r in event.records:
                if r.position in found or r.position in delivered:
                    yield r, r.digest == found.get(r.position, delivered.get(r.position))
                if event.final:
                    found[r.position] = r.digest


@clause(
    "P-LOG-4",
    "The offsets of a queue have no gaps: each message gets the next offset, also after a restart.",
    source=COMMITLOG + "#asyncPutMessage",
    mutants=("queue_offset_skips",),
)
def queue_offsets_are_dense(history: History) -> Witnesses:
    yield from ((queue, queue.resumed_at == queue.last + 1) for queue in history.all(ExpiredQueueResumed))
    model = QueueCounters()
    for event in history.events:
        if isinstance(event, PutAccepted) and model.expected(event) is not None:
            yield event, event.queue_offset == model.expected(event)
        model.step(event)


@clause(
    "P-LOG-5",
    "A refused put uses up no queue offset and leaves nothing in the log. Exception: the power fails before the next flush.",
    source=COMMITLOG + "#asyncPutMessage",
    mutants=("refused_put_keeps_offset", "no_wipe_after_refusal"),
    faults=("disk-full",),
)
def refusal_costs_nothing(history: History) -> Witnesses:
    model = QueueCounters()
    refused: set[object] = set()  # the queues that have refused a put, and accepted none since
    ids: set[str] = set()  # the refused messages whose removal is flushed
    wiped: dict[str, int] = {}  # message → the offset at which it was zeroed in the page cache
    places: dict[str, int] = {}
    for event in history.events:
        if isinstance(event, PutRefused):
            refused.add(event.queue)
            wiped[event.id] = places.get(event.id, -1)
        elif isinstance(event, FlushReported):
            ids |= {id for id, at in wiped.items() if at < event.end}
        elif isinstance(event, StoreStopped) and event.how == "power":
            # The exception of the clause: the zeros that were not flushed may be lost, so those records may be back.
            wiped.clear()
        elif isinstance(event, PutAccepted):
            places[event.id] = event.phy_offset
            if event.queue in refused and model.expected(event) is not None:
                yield event, event.queue_offset == model.expected(event)
            refused.discard(event.queue)
        elif isinstance(event, StoreSnapshot) and (ids or wiped):
            yield ids, not (ids | wiped.keys()) & {r.id for r in event.records}
        model.step(event)


@clause(
    "P-LOG-6",
    "A batch is stored contiguously, in order, with consecutive queue offsets, in one segment. A batch answered OK is complete. A crash "
    "may leave a prefix of another one.",
    source=COMMITLOG + "#asyncPutMessages",
    mutants=("batch_split",),
    upstream="broken under DLedger",
)
def batches_are_whole(history: History) -> Witnesses:
    batches: dict[int, list[PutAccepted]] = {}
    for put in history.all(PutAccepted):
        if put.batch is not None:
            batches.setdefault(put.batch, []).append(put)
    answers = {a.id: a.status for a in history.all(PutAnswered)}
    for puts in batches.values():
        yield puts, all(b.phy_offset == a.end and b.queue_offset == a.queue_offset + 1 for a, b in pairwise(puts))
        yield puts, len({answers.get(p.id) for p in puts}) == 1
        for image in history.all(StoreSnapshot):
            there = [any(r.id == p.id for r in image.records) for p in puts]
            # The stored messages must be a prefix of the batch, unless retention has removed its beginning.
            yield puts, there == sorted(there, reverse=True) or image.min_phy > puts[0].phy_offset
            yield puts, len({r.position // image.segment_size for r in image.records if r.id in {p.id for p in puts}}) <= 1


@clause(
    "P-LOG-7",
    "A message is at the position that its answer named, both on disk and in a lookup by that position.",
    source=f"{STORED}; org.apache.rocketmq.common.message.MessageDecoder#createMessageId",
    mutants=("answer_names_wrong_place",),
)
def places_are_true(history: History) -> Witnesses:
    promised: dict[str, PutAccepted] = {}
    for event in history.events:
        if isinstance(event, PutAccepted):
            promised[event.id] = event
        elif isinstance(event, MessageViewed):
            yield event, event.found == event.id
        elif isinstance(event, StoreSnapshot):
            for r in event.records:
                if put := promised.get(r.id):
                    yield r, (r.position, r.queue, r.queue_offset) == (put.phy_offset, put.queue, put.queue_offset)


@clause("P-LOG-8", "Every stored record carries the CRC of its body.", source=COMMITLOG, mutants=("no_body_crc",))
def crc_holds(history: History) -> Witnesses:
    for _, r in records(history):
        yield r, r.crc_holds
    for delivered in history.all(RecordDelivered):
        yield delivered, delivered.crc_holds
