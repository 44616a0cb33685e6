"""The pop journal: leases and acks as records of the log, so that a restarted or new master knows them.

`Journal` writes it, and `Replay` reads it. `JournalWriter` decides when to write, and `Pops` when to read.

A record is a JSON list of `Span`s. Each states the present value of some offsets of one queue. **A missing record never loses a message:**
a reader ignores a span that would leave a gap, so the offsets in the gap are delivered again. The journal is therefore written where
possible, and consumers go on when the disk is full.

A push consumer usually acks within milliseconds. So the spans of its pops may be *deferred*: they go in front of those of the next record.
Such a span finishes no message, and an ack never overtakes it. Spans that a blocked log cannot take wait in the same list.

The records are in a queue of Apache's revive topic that neither Apache's broker nor a client uses. From time to time the master writes
all leases again, as a *snapshot*. The consumer offset of `READER` says where the last complete snapshot begins.

Upholds P-POP-3.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter

import msgspec
import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices
from trmq.broker.tables.deletion import GROUP
from trmq.common.record import decode_records
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal, Unreadable
from trmq.host import WouldBlock
from trmq.log import Store
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.index_files import UNUSABLE
from trmq.message import RETRY_PREFIX
from trmq.runtime.signals import paced
from trmq.runtime.watermark import Watermark
from trmq.wire.names import REVIVE_GROUP

from .progress import Lease, Place, Progress

logger = logging.getLogger("trmq.broker")

QUEUE_ID = 99
READER = REVIVE_GROUP
UNWRITABLE = (DiskFull, MessageIllegal, *UNUSABLE)
"""The errors after which a record is not in the journal, and waiting for a blocked write does not help."""
UNUSABLE_PAUSE_S = 60.0
"""The pause before another attempt at a dead letter that has failed, and after a slave has failed to read the journal."""
SPAN_LEASES = 32
"""The most leases in one span of a snapshot."""

# One step of reading.
READ_RECORDS = 256
READ_BYTES = 32 << 10


class InFlight(msgspec.Struct, array_like=True, gc=False):
    """A `Lease` and its offsets, as the journal stores them. The lease ends `left_ms` after the record was stored."""

    offsets: list[int]
    pop_ms: int
    left_ms: int
    times: int
    attempt: str | None
    free: bool
    holder: int = 0
    kept: bool = False

    @classmethod
    def of(cls, offsets: list[int], lease: Lease, now: float) -> InFlight:
        left_ms = int((lease.until - now) * 1000) + 1
        return cls(offsets, lease.pop_ms, left_ms, lease.times, lease.attempt, lease.free, lease.holder, lease.kept)

    def lease(self, until: float, *, may_be_kept: bool) -> Lease:
        """The `Lease` that ends at the Trio time `until`. It is a kept one only with `may_be_kept`."""
        return Lease(self.pop_ms, until, self.times, self.attempt, self.free, holder=self.holder, kept=self.kept and may_be_kept)


class Span(msgspec.Struct, array_like=True, gc=False):
    """One entry of the journal: the state of a range of offsets, for one group in one queue.

    The offsets from `start` to `end` (exclusive) are finished, except for those in `lent`. With `anew`, the earlier spans of this place do
    not count, and the group begins at `start`.
    """

    place: Place
    start: int
    end: int
    lent: list[InFlight] = []
    anew: bool = False
    rewound_ms: int = 0
    """With `anew`: the group's entry in `OffsetTable.rewound`, or 0 without one. Each reset raises that, so it tells one from the next."""


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[Span]).decode


def record_at(store: Store, topic: str, queue_id: int, offset: int) -> bytes | None:
    """The record at this queue offset. None if it is gone. Raises `NotInMemory`, `Damaged`, `CorruptRecord`, or one of `UNUSABLE`.

    The journal has only the offsets of popped messages. This reads such a message from its own queue, for example to deliver it again. The
    offset must be below the queue's end.
    """
    # At most one message and one byte. A pull returns its first message even if that is larger.
    pull = store.pull(topic, queue_id, offset, 1, 1)
    if pull.next_offset <= offset:
        raise Unreadable(f"queue {queue_id} of {topic} has no entry for queue offset {offset}: run `trmq store check`")
    # If the record is gone, the pull has found nothing, or has gone on to a later record.
    return b"".join(pull.slices) if pull.count and pull.next_offset == offset + 1 else None


def span(place: Place, start: int, end: int, leases: Iterable[tuple[int, Lease]], now: float) -> Span:
    """Build a span from pairs of an offset and its lease. Consecutive pairs with an equal lease share one `InFlight`."""
    lent = [InFlight.of([offset for offset, _ in same], lease, now) for lease, same in groupby(leases, itemgetter(1))]
    return Span(place, start, end, lent)


def restated(progress: Progress, now: Callable[[], float]) -> Iterator[Span]:
    """Yield the spans of a snapshot, for all offsets of `progress`.

    `progress` may change between two spans. Each span has the values of the moment at which it is yielded.
    """
    start = 0
    end = progress.next
    offsets = list(progress.leases)
    for first in range(0, len(offsets) or 1, SPAN_LEASES):
        part = offsets[first : first + SPAN_LEASES]
        leases = progress.leases
        stop = part[-1] + 1 if first + SPAN_LEASES < len(offsets) else end
        yield span(progress.place, start, stop, [(offset, leases[offset]) for offset in part if offset in leases], now())
        start = stop
    # New messages were popped during this snapshot. A reader that met a gap has ignored their spans, so state them again.
    if progress.next > end:
        later = [(offset, progress.leases[offset]) for offset in range(end, progress.next) if offset in progress.leases]
        yield span(progress.place, end, progress.next, later, now())


class Journal:
    """Appends the records of the journal, and counts those that are missing. Each round of a master has a new one."""

    def __init__(self, store: Store, topic: str, now_ms: Callable[[], int], is_void: Callable[[Span, int], bool]) -> None:
        """`is_void` says whether a deletion or a reset has ended what a span at that log offset states."""
        self.topic = topic
        self.visible = Watermark()
        """The queue offset after the last dispatched record. Such a record is as safe as the messages that consumers get."""
        self.end = 0
        """The queue offset after the last appended record."""
        self.gaps = 0
        """How many records were found missing since the last snapshot began. The next snapshot makes up for them."""
        self.deferred: list[Span] = []
        """The spans that go in front of those of the next record."""
        self.blocked: Callable[[], Awaitable[None]] | None = None
        """If `append` has raised `WouldBlock` since the last record: waits for the end of its cause."""
        self._blocked_at_phy = 0
        self._store = store
        self._now_ms = now_ms
        self._is_void = is_void

    async def open(self) -> None:
        """Find the journal's end, and wait until all records of earlier masters can be read."""
        if (queue := await must_read(self._store.disk, partial(self._store.find_queue, self.topic, QUEUE_ID))) is not None:
            self.end = queue.next_offset
            self.visible.advance(queue.index.max_offset)
            await self.visible.reach(self.end)

    def append(self, spans: list[Span]) -> int:
        """Append one record with the deferred spans and these, and return its end in the log. The caller must have it committed.

        Raises `WouldBlock` or one of `UNWRITABLE`.
        """
        if self.blocked is not None:
            self._drop_void()
        store = self._store
        body = _encode(self.deferred + spans)
        try:
            put = store.append_internal(self.topic, QUEUE_ID, body, born_ms=self._now_ms())
        except WouldBlock as blocked:
            self.blocked = blocked.over
            self._blocked_at_phy = store.max_phy
            raise
        except MessageIllegal:
            if not self.deferred:
                raise
            # All spans together are too large for a small segment, so write them apart. Otherwise a kill would undo a confirmed ack.
            self._append_each_deferred()
            return self.append(spans)
        self.blocked = None
        self.deferred.clear()
        if put.queue_offset != self.end:  # a full disk has refused a commit
            self.gaps += 1
        self.end = put.queue_offset + 1
        return put.phy_offset + put.size

    def note(self, spans: list[Span]) -> int | None:
        """`append`, but returns None after a failure. The spans are deferred if the log is blocked, and else count as a gap."""
        try:
            return self.append(spans)
        except WouldBlock:
            self.deferred += spans
        except UNWRITABLE:
            self.gaps += 1
            self.deferred.clear()
        return None

    def notice_refusals(self) -> None:
        """Count a gap if a full disk has refused the last records. Raises `WouldBlock` or one of `UNUSABLE`.

        Otherwise only the next `append` notices that. A snapshot without spans would begin beyond the queue's end, and a reader would
        skip the next records.
        """
        queue = read_nowait(self._store.disk, partial(self._store.find_queue, self.topic, QUEUE_ID))
        end = 0 if queue is None else queue.next_offset
        if end != self.end:
            self.gaps += 1
            self.end = end

    def _append_each_deferred(self) -> None:
        """Append each deferred span as a record of its own. A span that is still too large counts as a gap."""
        # `append` must find the list empty, or it would put all spans in front again. After an error, the unwritten ones return to it.
        rest = self.deferred
        self.deferred = []
        try:
            while rest:
                try:
                    self.append(rest[:1])
                except MessageIllegal:
                    self.gaps += 1
                del rest[0]
        finally:
            self.deferred = rest

    def _drop_void(self) -> None:
        """Drop the deferred spans that a deletion or a reset has ended while the log was blocked, and count a gap for them.

        Written behind a deletion, such a span could finish messages of the next group or topic with that name.
        """
        valid = [one for one in self.deferred if not self._is_void(one, self._blocked_at_phy - 1)]
        if len(valid) < len(self.deferred):
            self.gaps += 1
        self.deferred = valid


class Replay:
    """One reading of the journal: builds the `Progress` of all groups from its spans and the consumer offsets."""

    def __init__(self, broker: BrokerServices, keeps: Callable[[InFlight], bool]) -> None:
        """A kept lease (see `clients.holders`) for which `keeps` is false becomes an ordinary one."""
        self._store = broker.store
        self._offsets = broker.offsets
        self._deleted = broker.deleted
        self._keeps = keeps
        self._on_slave = broker.is_slave
        self._now = trio.current_time()
        self._now_ms = broker.now_ms()
        self.dropped_kept = False
        """Whether `keeps` has made a kept lease an ordinary one."""
        self.holders: set[tuple[str, int]] = set()
        """Each group and holder that a lease of the journal names."""
        self._begun_after_rewind: set[Place] = set()
        """The places at which the journal has the beginning that belongs to the group's last reset."""
        self.popped_after_rewind: set[Place] = set()
        """The places at which a pop has followed the group's last reset. If the table of offsets still has that reset as pending, the
        master died before it saved the table."""
        self._found: dict[Place, Progress] = {}
        self._first_phy: dict[tuple[str, int], int] = {}
        self._min_offset: dict[tuple[str, int], int] = {}

    async def read(self, topic: str, end: int) -> dict[Place, Progress]:
        """Apply the records from the last snapshot up to queue offset `end`, and return the `Progress` of each place.

        It waits for the repair of a damaged record. After one that was given up or cannot be decoded, it returns nothing, so the groups go
        on from their consumer offsets. Raises one of `UNUSABLE`.
        """
        store = self._store
        offset = self._offsets.query(READER, topic, QUEUE_ID) or 0
        expected: int | None = None  # the queue offset after the last record that was applied
        while offset < end:
            try:
                pull = await must_read(store.disk, partial(store.pull, topic, QUEUE_ID, offset, READ_RECORDS, READ_BYTES))
                for record in decode_records(b"".join(pull.slices)):
                    expected = (record.queue_offset if expected is None else expected) + 1
                    for one in _decode(record.body):
                        if record.phy_offset > await self._begins_at(one.place) or self._opens_resends(one, record.phy_offset):
                            self._apply(one, record.phy_offset, record.store_ms)
                if expected is not None and expected < pull.next_offset:
                    raise CorruptRecord(f"a record before queue offset {pull.next_offset} is missing")
                offset = max(offset + 1, pull.next_offset)
            except UNUSABLE:
                raise
            except (CorruptRecord, msgspec.DecodeError) as error:
                logger.error("popped messages may be delivered again, because queue %d of %s is damaged: %s", QUEUE_ID, topic, error)
                return {}  # the unread records may undo those before them
            await trio.lowlevel.checkpoint()
        async for progress in paced(self._found.values()):
            self._complete(progress)
        return self._found

    async def _begins_at(self, place: Place) -> int:
        """The log offset of the queue's first message. Earlier spans speak of expired messages, or of a topic that was deleted.

        If the queue has no message, the result is above all log offsets. The first call for a queue also notes the first message's queue
        offset, for `_follows_a_gap`.
        """
        key = place.topic, place.queue_id
        if key not in self._first_phy:
            self._first_phy[key] = 1 << 63
            queue = await must_read(self._store.disk, partial(self._store.queue, *key))
            if queue is not None and (first := await must_read(self._store.disk, partial(queue.unit, queue.min_offset))):
                self._first_phy[key] = first[0]
                self._min_offset[key] = queue.min_offset
        return self._first_phy[key]

    def _opens_resends(self, one: Span, phy: int) -> bool:
        """Whether this span starts a group in the queue of its resent dead letters. It counts although it is before that queue's messages.

        An operator may *resend* a group's dead letters. If the group only pops, the copies go to its retry topic for pops. The broker
        writes the group's start in that queue before it stores the first copy. If the master is killed before it has saved its offsets,
        only this span says that the group reads that queue.

        The span is not needed if the group has an offset there. It is void if the topic was deleted after it.
        """
        is_first = one.anew and one.start == 0 and one.place.topic.startswith(RETRY_PREFIX)
        return is_first and self._offsets.query(*one.place) is None and not self._deleted.covers(one.place.topic, phy)

    def _apply(self, one: Span, phy: int, store_ms: int) -> None:
        """Replace the leases in the span's range by those of the span. `phy` and `store_ms` are those of its record.

        The span is ignored if its group was deleted since, if the group's start in the queue is unknown, or if it follows a gap.
        """
        place = one.place
        if self._deleted.covers(GROUP + place.group, phy):
            return
        rewound_ms = self._offsets.rewound.get(f"{place.topic}@{place.group}")
        if self._on_slave and rewound_ms is not None and store_ms <= rewound_ms:
            return  # the group was reset since. Only the master knows that the reset is pending, and this span would undo it.
        if one.anew and one.rewound_ms == rewound_ms:
            self._begun_after_rewind.add(place)
        if one.lent and place in self._begun_after_rewind:
            self.popped_after_rewind.add(place)
        progress = self._found.get(place)
        if progress is None or one.anew:
            start = one.start if one.anew else self._offsets.query(*place)
            if start is None:
                return
            progress = self._found[place] = Progress(place, start)
        if self._follows_a_gap(one, progress):
            return
        leases = progress.leases
        covered = range(one.start, one.end)
        # Go through the smaller of the two: a span may cover very many finished offsets.
        for offset in covered if len(covered) <= len(leases) else [offset for offset in leases if offset in covered]:
            leases.pop(offset, None)
        # The time since the record was stored counts against the invisible times.
        passed_ms = max(0, self._now_ms - self._store.corrected(phy, store_ms))
        for lent in one.lent:
            if lent.holder:
                self.holders.add((place.group, lent.holder))
            self.dropped_kept |= lent.kept and not self._keeps(lent)
            lease = lent.lease(self._now + (lent.left_ms - passed_ms) / 1000, may_be_kept=self._keeps(lent))
            leases.update(dict.fromkeys(lent.offsets, lease))
        progress.next = max(progress.next, one.end)

    def _follows_a_gap(self, one: Span, progress: Progress) -> bool:
        """Whether the journal lacks offsets before this span. Expired ones do not count, but a slave's master may still have them."""
        expired_below = 0 if self._on_slave else self._min_offset.get((one.place.topic, one.place.queue_id), 0)
        return one.start > max(progress.next, expired_below)

    def _complete(self, progress: Progress) -> None:
        """Sort the leases, enter their deadlines, and drop those below the consumer offset.

        The consumer offset may be newer than the journal, because pull consumers and tools move it too.
        """
        stored = self._offsets.query(*progress.place) or 0
        leases = progress.leases
        progress.leases = OrderedDict()
        for offset in sorted(offset for offset in leases if offset >= stored):
            progress.lend((offset,), leases[offset])
        progress.stated = progress.next
        progress.next = max(progress.next, stored)
