"""`Search`: one look through the queues of a topic, for a pop, a peek or a notification.

In each queue the messages that are visible again come first, then new ones. An orderly search gets nothing from a locked queue, unless it
repeats the attempt that locked it (ref:features#3.4). A search reads a queue before it changes anything there, so it can be repeated after
`NotInMemory`.

`Search.run` has two fast paths for a consumer that keeps up. Its `Cursor`s show without a lookup that a queue has nothing new. And the
kernel takes new messages from the newest writes of the log. `_read` is the general path, which serves all cases.

If the members of a group use different filters, a pop leaves the messages that only others want (`clients.contest`). An orderly pop cannot
pass them, so it ends before the first.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import lt

import msgspec

from trmq.broker.features.retention.subscribers import reads_since_ms
from trmq.broker.services.clients.contest import Contest, WantedBy, own_part, records_of
from trmq.broker.services.write.put_hooks import RECONSUME_TIMES_MAX
from trmq.common.record import HEADS, SYS_FLAG_AT
from trmq.errors import CorruptRecord, DiskFull, RemoteProtocolError, Unreadable
from trmq.host import Buffer, NotInMemory, WouldBlock
from trmq.log import Queue
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.consumequeue.unpacking import DECODED_A_STEP
from trmq.message import BORN_HOST_V6, STORE_HOST_V6
from trmq.wire.pop import MESSAGES_MAX, SPREAD_MAX, asked_topic

from .decisions import Cursor, Terms
from .journal import InFlight, Span, record_at, span
from .progress import Lease, Place, Progress
from .service import Pops

LEASES_MAX = 1_000_000
"""The most leases of all groups together. At this limit, a pop gets only messages that are visible again."""
MISSES_MAX = 8
"""The most reads in one step of which the filter accepts nothing. One read scans a limited number of messages."""
REJECTED_A_MISS = 16
"""So many due messages that are for other members count as one such read."""
YOUNG_BYTES = 4 << 30
"""As for pulls: a group begins at 0 in a queue whose first message is less than this behind the log's end."""
_FRONT = struct.Struct(">I16xq")
"""A record's size and its queue offset."""


class Taken(msgspec.Struct, gc=False):
    """The messages that a search has found in one queue.

    Those that come again are first in `offsets`. `before` has the number of earlier deliveries for each of them.
    """

    progress: Progress
    offsets: list[int]
    before: list[int]
    end: int = 0
    """The queue offset at which the reading of new messages has ended."""

    def is_near(self, offset: int) -> bool:
        """Whether this offset may be in the same answer as the first one. A batch of acks has a bit for each offset in between."""
        return not self.offsets or abs(offset - self.offsets[0]) <= SPREAD_MAX


class Search:
    """Collects the messages for one request, within one step. After `run`, the attributes have the result.

    If the terms have an invisible time, the search also lends the messages. Otherwise it only looks.
    """

    def __init__(self, pops: Pops, terms: Terms) -> None:
        self.taken: list[Taken] = []
        self.records: list[Buffer] = []
        self.count = self.size = 0
        self.rest = 0
        """The number of messages that are left for other pops."""
        self.unfinished = False
        """The step ended before all queues were read. The next search continues."""
        self.pop_ms = pops.now_ms()
        """The pop time in the handles of these messages."""
        self._pops = pops
        self._store = pops.store
        self._terms = terms
        self._misses = 0.0
        """The filter's work so far, in the unit of `MISSES_MAX`."""
        self._decoded_max = pops.store.unpacker.decoded + DECODED_A_STEP
        """The value of the unpacker's counter above which this step has decoded enough."""

    def run(self, name: str, cursors: list[Cursor], holder: int) -> None:
        """Read the queues in this order, and lend the messages if this is a pop. If no queue gives a message, the error of one is raised.

        `name` is the `topic@group` of all cursors that are filled in. `holder` is the holder of the leases (`clients.holders`), or 0.
        """
        pops = self._pops
        terms = self._terms
        log = self._store.log
        failure: Exception | None = None
        if terms.attempt:
            cursors = self._repeated_first(cursors)
        # An empty `stored` turns both fast paths off: only `_read` handles a repeated attempt or a pending reset.
        stored: dict[int, int] = {} if terms.attempt or name in pops.offsets.resets else pops.offsets.table.get(name) or {}
        recent = log.blocks.recent if terms.filter is None and not terms.orderly and pops.table.leased < LEASES_MAX else None
        for cursor in cursors:
            progress = cursor.progress
            index = cursor.index
            place = cursor.place
            if progress is None or index is None or progress.dropped:
                progress = None
            # No message is visible again, and nobody else has moved the group's offset. So only new messages matter.
            elif not progress.due and stored.get(place.queue_id) == progress.committed:
                if not (behind := index.max_offset - progress.next):
                    continue
                if (
                    recent is not None
                    and len(progress.leases) < terms.leases_max
                    and progress.committed >= index.min_offset
                    and (found := recent.read(index, progress.next, terms.count - self.count, terms.size - self.size, log.min_phy))
                ):
                    offsets, records = found
                    self.taken.append(Taken(progress, offsets, [], offsets[-1] + 1))
                    self.records.append(records)
                    self.count += len(offsets)
                    self.size += len(records)
                    self.rest += behind - len(offsets)
                    continue
            try:
                if (queue := self._store.find_queue(place.topic, place.queue_id)) is None:
                    continue
                self._read(place, queue)
            except (CorruptRecord, *UNUSABLE) as error:
                failure = error
            except (NotInMemory, WouldBlock, DiskFull, RemoteProtocolError) as error:
                # No member has a sound copy. This queue waits, and the others go on.
                if isinstance(error, Damaged) and error.is_lasting:
                    failure = error
                # With messages from earlier queues, answer with those at once.
                elif self.count:
                    break
                else:
                    raise
            if progress is None and place in pops.table:
                pops.states.locate(cursor)
            if recent is not None and (self._misses or self._full):
                recent = None
        if self.count and terms.invisible_ms is not None:
            self._lend(terms.invisible_ms, holder)
        elif not self.count and failure is not None:
            raise failure

    def _repeated_first(self, cursors: list[Cursor]) -> list[Cursor]:
        """The cursors, with those queues first in which this attempt has leases already."""
        return sorted(cursors, key=lambda cursor: not self._repeated(self._pops.table.get(cursor.place)))

    def _repeated(self, progress: Progress | None) -> list[int]:
        """The offsets that an earlier orderly pop with the same attempt id has got, and that are still invisible."""
        terms = self._terms
        return progress.of_attempt(terms.attempt, terms.count - self.count) if progress is not None and terms.attempt else []

    @property
    def _full(self) -> bool:
        """Whether the answer has reached its count or its size, or has a message and this step has decoded enough."""
        count = self.count
        terms = self._terms
        return count >= terms.count or self.size >= terms.size or (count > 0 and self._store.unpacker.decoded > self._decoded_max)

    def _read(self, place: Place, queue: Queue) -> None:
        """Take from one queue the messages that come again, and then new ones. `_lend` gives them their leases later."""
        pops = self._pops
        terms = self._terms
        end = queue.index.max_offset
        # The group has finished this queue. Do not create a `Progress` only to find that out.
        if place not in pops.table and pops.offsets.query(*place) == end and not pops.offsets.reset_pending(*place):
            return
        progress = pops.states.progress(place, queue) or self._begin(place, queue)
        if progress is None or (pops.stands_in and progress.floor < queue.index.min_offset):
            return  # the master may have the messages that this slave lacks, and would skip them at the slave's commit
        pops.states.finish_below(progress, queue.index.min_offset)  # the lease of a purged message would lock an orderly queue
        locked = terms.orderly and progress.locked
        found = Taken(progress, [], [])
        if progress.due and terms.contest is not None and not terms.orderly:
            self._read_untried(found, terms.contest)
        elif progress.leases and not self._full:
            again = self._repeated(progress) if locked else progress.first_due(terms.count - self.count, orderly=terms.orderly)
            for offset in again:
                if (locked or (not self._full and found.is_near(offset))) and not self._read_again(found, offset, counts=not locked):
                    break
        due = len(progress.due) - len(found.offsets)
        if locked or len(progress.leases) >= terms.leases_max or pops.table.leased >= LEASES_MAX:
            return
        self.rest += due + end - progress.next
        # An orderly pop gets no new messages while earlier ones are left that must come again.
        if progress.next < end and not self._full and found.is_near(progress.next) and not (terms.orderly and due):
            # Messages that are left count against the limit of all groups, so they may take only half of it.
            if terms.contest is None or terms.orderly or terms.invisible_ms is None or 2 * pops.table.leased >= LEASES_MAX:
                self._read_new(found, end)
            else:
                self._sort_new(found, end, terms.contest)

    def _begin(self, place: Place, queue: Queue) -> Progress | None:
        """Choose where a group without an offset starts in this queue, and return its `Progress`. Only a pop commits that start.

        It starts at the first message if the request asks for that, or if the queue is young (`YOUNG_BYTES`). Otherwise it starts at the
        last message, or at the first one since the group subscribed if that is earlier.

        Returns None if the start may be below the first message of a slave.
        """
        pops = self._pops
        store = self._store
        index = queue.index
        start = index.min_offset
        first = index.unit(0) if index.min_offset == 0 else None
        if not self._terms.from_first and (first is None or store.max_phy - first[0] > YOUNG_BYTES):
            since_ms = reads_since_ms(pops.broker.topics, pops.broker.groups, pops.offsets, place.group, place.topic)
            since = index.max_offset if since_ms is None else store.offset_by_time(place.topic, place.queue_id, since_ms)
            start = max(start, min(since, index.max_offset - 1))
            if start > index.min_offset:
                pops.broker.round.require().start_times.before_skip(*place)
        if pops.stands_in and start == index.min_offset > 0:
            return None
        return Progress(place, start) if self._terms.invisible_ms is None else pops.states.begin(place, queue, start)

    def _read_untried(self, found: Taken, contest: Contest) -> None:
        """Take those of the due messages that are not for other members."""
        progress = found.progress
        untried = progress.untried_by((contest.own, contest.claims.interests))
        most = MISSES_MAX * REJECTED_A_MISS
        has_more = len(untried) > most
        for offset in list(islice(untried, most)):
            if self._full or not found.is_near(offset):
                return
            if self._misses >= MISSES_MAX:
                has_more = True
                break
            if offset not in progress.due or not self._read_again(found, offset, counts=True):
                untried.pop(offset, None)
                self._misses += 1 / REJECTED_A_MISS
        self.unfinished |= has_more
        if not untried:
            self._note_wait(progress, next(iter(progress.due), progress.next))

    def _note_wait(self, progress: Progress, offset: int) -> None:
        group, topic, queue_id = progress.place
        self._pops.broker.disputes.note_wait(group, asked_topic(topic, group), queue_id, offset)

    def _read_again(self, found: Taken, offset: int, *, counts: bool) -> bool:
        """Take a message that has a lease, with its retry count raised. Returns False if it must stay for another member.

        A message is finished if it has expired, or if it was left for a member that is gone. `counts` is False for the repetition of an
        orderly attempt, which is no further delivery.
        """
        progress = found.progress
        terms = self._terms
        record = record_at(self._store, progress.place.topic, progress.place.queue_id, offset)
        if record is not None and counts and terms.contest is not None and terms.contest.judge(memoryview(record)) is WantedBy.ANOTHER:
            self._note_wait(progress, next(iter(progress.due), offset))
            return False
        if record is None or not (progress.leases[offset].times or terms.interest.wants(memoryview(record))):
            self._pops.states.finish(progress, (offset,))
            self.unfinished = True
            return True
        lease = progress.leases[offset]
        before = lease.counted if counts else lease.times - 1
        self.pop_ms = max(self.pop_ms, lease.pop_ms + 1)  # the former handle must become stale
        self._add(found, [offset], [with_reconsume_times(record, before)], len(record))
        found.before.append(before)
        return True

    def _read_new(self, found: Taken, end: int) -> None:
        """Read from `progress.next` on, until a read gives messages, the queue ends at `end`, or the filter has used up the step."""
        progress = found.progress
        terms = self._terms
        _, topic, queue_id = progress.place
        at = progress.next
        had = self.count
        while at < end and self.count == had:
            if self._misses >= MISSES_MAX:
                self.unfinished = True
                break
            wanted = terms.filter if terms.contest is None else terms.contest.filter
            pull = self._store.pull(topic, queue_id, at, terms.count - self.count, terms.size - self.size, wanted)
            self._misses += pull.effort * MISSES_MAX
            if terms.contest is not None:
                pull, waits = own_part(pull, at, terms.contest)
                if waits:
                    self._note_wait(progress, pull.next_offset)
            if pull.next_offset <= at:
                break
            self.rest -= pull.next_offset - at
            start = at
            at = pull.next_offset
            if pull.count:
                offsets = list(range(at - pull.count, at) if terms.filter is None else _offsets_in(pull.slices))
                # With a filter, the offsets come from the records. Unless they ascend within the range that was read, one is damaged.
                if len(offsets) != pull.count or not all(map(lt, [start - 1, *offsets], [*offsets, at])):
                    raise Unreadable(f"queue {queue_id} of {topic} has a damaged record from offset {start} on: run `trmq store check`")
                self._add(found, offsets, pull.slices, pull.size)
                continue
            self._misses += 1
            # The filter has rejected all these messages. A pop finishes them, so that no later one reads them again.
            if terms.invisible_ms is not None:
                progress.next = at
                self._pops.states.moved(progress)
        found.end = at

    def _sort_new(self, found: Taken, end: int, contest: Contest) -> None:
        """Like `_read_new`, but leave the messages that only other members want.

        Leases are made in the order of the offsets. So this pop leaves its own messages too, and takes them as it takes due ones.
        """
        progress = found.progress
        terms = self._terms
        _, topic, queue_id = progress.place
        had = self.count
        while progress.next < end and self.count == had and len(progress.leases) < terms.leases_max:
            if self._misses >= MISSES_MAX:
                self.unfinished = True
                break
            pull = self._store.pull(topic, queue_id, progress.next, MESSAGES_MAX, terms.size, contest.filter)
            if pull.next_offset <= progress.next:
                break
            judged = [(offset, record, contest.judge(record)) for offset, record in records_of(pull, progress.next)]
            self._misses += 1 + pull.effort * MISSES_MAX
            self._leave(progress, [offset for offset, _, wanted_by in judged if wanted_by is not WantedBy.NOBODY], pull.next_offset)
            untried = progress.untried_by((contest.own, contest.claims.interests))
            for offset, record, wanted_by in judged:
                if wanted_by is WantedBy.ANOTHER:
                    untried.pop(offset, None)
                    self._note_wait(progress, next(iter(progress.due)))
                elif wanted_by is WantedBy.READER and not self._full and found.is_near(offset):
                    self._add(found, [offset], [record], len(record))
                    found.before.append(0)
                    self.rest -= 1
                elif wanted_by is WantedBy.READER:
                    self.unfinished = True

    def _leave(self, progress: Progress, offsets: list[int], end: int) -> None:
        """Make these new messages due without a delivery, and finish the others below `end`. The end of their leases wakes held pops."""
        pops = self._pops
        pops.table.lend(progress, offsets, Lease(0, pops.batcher.now(), 0))
        for offset in offsets:
            progress.make_due(offset)
        left = Span(progress.place, progress.stated, end, [InFlight(offsets, 0, 0, 0, None, False)] if offsets else [])
        progress.stated = progress.next = end
        pops.offsets.pulled.note(progress.name, progress.place.queue_id, end)
        pops.states.moved(progress)
        pops.writer.note([left])

    def _add(self, found: Taken, offsets: list[int], records: Sequence[Buffer], size: int) -> None:
        if not found.offsets:
            self.taken.append(found)
        found.offsets += offsets
        self.records += records
        self.count += len(offsets)
        self.size += size

    def _lend(self, invisible_ms: int, holder: int) -> None:
        """Give each message that was taken a lease, and write the leases to the journal.

        The spans are deferred only for a holder's pop that is not orderly, has only new messages, and finishes none.
        """
        pops = self._pops
        pop_ms = self.pop_ms
        now = pops.batcher.now()
        attempt = self._terms.attempt if self._terms.orderly else None
        first = Lease(pop_ms, now + invisible_ms / 1000, 1, attempt, holder=holder, lender=pops.lender)
        if holder:
            pops.broker.holders.lent(self.taken[0].progress.place.group, holder, now)
        may_defer = pops.writer.defers and holder != 0 and attempt is None
        spans: list[Span] = []
        for found in self.taken:
            progress = found.progress
            new = found.offsets
            if found.before:
                spans += self._lend_again(found, first, now)
                new = new[len(found.before) :]
                may_defer = False
            if new:
                if found.end - progress.stated != len(new):  # the span also finishes messages, such as those that the filter rejects
                    may_defer = False
                pops.table.lend(progress, new, first)
                lent = InFlight(new, pop_ms, invisible_ms + 1, 1, attempt, False, holder)
                spans.append(Span(progress.place, progress.stated, found.end, [lent]))
                progress.stated = progress.next = found.end
                pops.offsets.pulled.note(progress.name, progress.place.queue_id, found.end)
            if not (may_defer and progress.used):  # else neither the group's offset nor the journal has moved
                pops.states.moved(progress)
        if may_defer:
            pops.writer.defer(spans)
        else:
            pops.writer.note(spans)

    def _lend_again(self, found: Taken, first: Lease, now: float) -> list[Span]:
        """Lend the messages that come again, and return their spans. Each gets the lease `first` with its own count of deliveries."""
        pops = self._pops
        progress = found.progress
        spans = []
        for offset, before in zip(found.offsets, found.before, strict=False):
            lease = msgspec.structs.replace(first, times=before + 1)
            if before:
                pops.broker.stats.popped_again(progress.name)
            pops.table.lend(progress, (offset,), lease)
            spans.append(span(progress.place, offset, offset + 1, [(offset, lease)], now))
        return spans


def _offsets_in(slices: Sequence[memoryview]) -> Iterator[int]:
    """The queue offsets of the records in these slices."""
    for view in slices:
        at = 0
        while at + _FRONT.size <= len(view):
            size, offset = _FRONT.unpack_from(view, at)
            yield offset
            at += max(size, _FRONT.size)


def with_reconsume_times(record: bytes, more: int) -> bytes:
    """The record with a retry count that is higher by `more`."""
    sys_flag = int.from_bytes(record[SYS_FLAG_AT : SYS_FLAG_AT + 4])
    at = HEADS[bool(sys_flag & BORN_HOST_V6), bool(sys_flag & STORE_HOST_V6)].size - 16
    times = min(int.from_bytes(record[at : at + 4], signed=True) + more, RECONSUME_TIMES_MAX)
    return b"".join((record[:at], times.to_bytes(4, signed=True), record[at + 4 :]))
