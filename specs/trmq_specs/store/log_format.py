"""# The commit log and its records

A broker stores messages on disk and answers queries for them (ref:articles#components). The master and the slave each have a commit log
that consists of data files (ref:articles#pairing), and the master writes each message to its commit log as soon as it receives the message;
the flush mode decides when the message reaches the disk (ref:articles#master-slave). The cited articles do not describe the format of the
commit log. The format is taken from the classes `CommitLog` and `MessageDecoder` in Apache RocketMQ's source code, and from the description
of Apache RocketMQ in ref:ha-semantics#C1.

A broker appends all messages to one commit log, which is divided into *segments*: files of equal size. Each message is one *record* of the
commit log. A record contains its size, its log offset (its position in the commit log, which Apache calls the physical offset), its queue
and its queue offset. So the broker can rebuild the queues from the commit log alone. A *put* is a request to the broker's message store to
append a message.

**Not promised**:

- A record's store time is not always later than the store time of the record before it. Two records may have the same store time.
- If a producer does not know the result of its send, the message may or may not be in the commit log.
- If the broker crashes before it has answered the send of a batch, the batch may be incomplete afterwards. Only the first messages of the
  batch may remain.
- A message that the broker refused for lack of disk space may still appear in the commit log, if the power fails before the next flush.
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
    """Model: one counter for each queue, which gives out the queue offsets. If the broker refuses a message, the next message gets that
    queue offset. After a restart, each counter continues after its queue's last record in the commit log."""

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
    "Every record of the commit log contains its own log offset. The sizes of the record's parts add up to the record's size, and the "
    "record lies completely inside one segment (one file of the commit log).",
    source=COMMITLOG + "#checkMessageAndReturnSize",
    mutants=("wrong_phy_offset",),
)
def record_is_where_it_says(history: History) -> Witnesses:
    for image, r in records(history):
        inside = r.position // image.segment_size == (r.end - 1) // image.segment_size
        yield r, r.position == r.phy_offset and r.size == r.parts_size and inside


@clause(
    "P-LOG-2",
    "Every segment (file) of the commit log except the last one is completely filled, first by records and then by exactly one blank. The "
    "blank is a filler of at least 8 bytes that ends at the end of the segment.",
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
    "A record never changes after the broker has delivered it to a consumer, or has found it in the commit log at startup. This holds "
    "while the broker runs, and also after the broker process is killed. After a power loss, it holds for the records that the broker had "
    "found at a startup, and under SYNC_FLUSH also for the delivered records. Exception: a broker may remove records by truncating its "
    "commit log, as a former master does with the records that the new master lacks (P-REC-10). Other records then get the same log "
    "offsets. Exception: if a record is damaged on disk, and an operator gives it up with `trmq ha give-up` or `trmq store give-up`, the "
    "broker writes a placeholder over that record.",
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
    "The offsets of a queue have no gaps: each message gets the next offset of its queue, also after the broker restarts.",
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
    "If the broker refuses to store a message, that message uses up no queue offset and leaves nothing in the commit log. Exception: if "
    "the power fails before the next flush, a message that the broker has refused may be in the commit log afterwards.",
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
    "The broker stores the messages of a batch directly after each other, in their order, with consecutive queue offsets, and in one "
    "segment (file) of the commit log. If the broker has answered the batch with SEND_OK, the stored batch is complete. Of any other "
    "batch, a crash may leave only the first messages. The check of this clause judges the positions of the messages, and that a crash "
    "leaves only a beginning of the batch. P-REC-2 checks that an acknowledged batch is complete after a kill, and P-REC-3 after a power "
    "loss under SYNC_FLUSH. Exception: under ASYNC_FLUSH, a power loss may destroy acknowledged messages (P-FLUSH-5), and so may also "
    "leave only the first messages of an acknowledged batch.",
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
    "A message is at the position (the log offset, the queue and the queue offset) that the broker reported in its answer to the send. "
    "The message is at that position on disk, and a client that looks up that log offset gets that message. Exception: for a delayed "
    "message, a scheduled message or the half message of a transaction, the broker's answer to the send gives the position at which the "
    "message waits. The message gets a new position when it enters its topic.",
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


@clause("P-LOG-8", "Every stored record contains the CRC (checksum) of its message body.", source=COMMITLOG, mutants=("no_body_crc",))
def crc_holds(history: History) -> Witnesses:
    for _, r in records(history):
        yield r, r.crc_holds
    for delivered in history.all(RecordDelivered):
        yield delivered, delivered.crc_holds
