"""`LiteSearch`: finds and lends the messages for one pop, in the lite topics that are ready for its subscriber.

A search is one step, so it may end unfinished. `subscribers` keeps the lists of the ready lite topics.
"""

from __future__ import annotations

import logging
from functools import partial
from itertools import chain, islice

import attrs
import trio

from trmq.broker.features.pop.progress import Lease, Progress
from trmq.broker.tables.deletion import GROUP
from trmq.common.record import decode_records
from trmq.errors import CorruptRecord, RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.message import LITE_SINCE, LITE_TOPIC
from trmq.wire.codes import ResponseCode

from .index import Entry, first_unfinished
from .service import LiteTopics, loan_place
from .subscribers import Cursor, Subscriber, Sweep

logger = logging.getLogger("trmq.broker")

LOOKS_MAX = 64
"""The most lite topics that one search looks at."""

# The limits of one read in a queue of the parent topic.
READ_RECORDS = 64
READ_BYTES = 256 << 10

LEASES_MAX = 200_000
"""The limit for all groups together. A group gets no more leases when it has as many as are free, so it leaves room for the others."""


def read_names(lite: LiteTopics, topic: str, queue_id: int, offset: int) -> tuple[list[tuple[int, str]], int]:
    """Read some messages of the parent topic from `offset` on, to learn the names of their lite topics. Raises `WouldBlock` and `Damaged`.

    Returns pairs of queue offset and name, and the offset at which to go on.
    """
    store = lite.store
    pull = read_nowait(store.disk, partial(store.pull, topic, queue_id, offset, READ_RECORDS, READ_BYTES))
    found = []
    at = pull.next_offset - pull.count
    try:
        for record in chain.from_iterable(map(decode_records, pull.slices)):
            if LITE_SINCE in record.properties:
                found.append((record.queue_offset, record.properties.get(LITE_TOPIC, "")))
            at = record.queue_offset + 1
    except CorruptRecord as error:  # a record that cannot be decoded must not hide the lite topics behind it
        logger.error(
            "offset %d in queue %d of %s belongs to no lite topic (%s), because its record cannot be decoded, and is skipped: run `trmq "
            "store check`",
            at,
            queue_id,
            topic,
            error,
        )
        return found, at + 1
    return found, pull.next_offset


@attrs.define(eq=False)
class LiteSearch:
    """The limits of one pop, and the records that `run` has found for it."""

    lite: LiteTopics
    count_max: int
    size_max: int
    invisible_ms: int
    pop_ms: int
    holder: int = 0
    records: list[memoryview] = attrs.Factory(list)
    before: list[int] = attrs.Factory(list)
    """For each record, the number of its earlier deliveries."""
    size: int = 0
    unfinished: bool = False
    """The subscriber has ready lite topics or unread queues left, so another search may find more."""

    def run(self, one: Subscriber) -> None:
        """Lend messages of the subscriber's ready lite topics, and collect them in `records`.

        Raises `WouldBlock` or a `TrmqError` only if it has found nothing.
        """
        if (own := self.lite.loans.leased_by(one.group)) >= LEASES_MAX - self.lite.loans.leased:
            waiting = f"{self.lite.loans.leased} messages of lite topics wait for an ack, {own} of them from group {one.group}"
            complaint = f"{waiting}: acknowledge them, and try again"
            raise RemoteProtocolError(complaint, ResponseCode.SYSTEM_BUSY)
        if (sweep := one.sweep) is not None:
            deleted = self.lite.broker.deleted.table
            sweep.follow((deleted.get(one.topic, 0), deleted.get(GROUP + one.group, 0)))
        damage = None
        if sweep is not None and sweep.unread and len(one.ready) < self.count_max:
            try:
                self._read_on(one, sweep)
            except (CorruptRecord, Damaged, *UNUSABLE) as error:  # an unreadable queue must not hide the lite topics of the others
                damage = error
        try:
            for name in list(islice(one.ready, LOOKS_MAX)):
                if len(self.records) == self.count_max or self.size >= self.size_max:
                    break
                try:
                    finished = self._look(one.group, one.topic, name)
                except (CorruptRecord, Damaged) as error:  # a damaged lite topic must not hold up the others
                    damage = error
                    finished = False
                    self.lite.wake_later(one.group, one.topic, name)
                del one.ready[name]
                if finished and sweep is not None:
                    self._commit(one, sweep, sweep.close(name))
        except WouldBlock:
            if not self.records:
                raise
        if damage is not None and not self.records:
            raise damage
        self.unfinished = bool(one.ready or (sweep is not None and sweep.unread))

    def _look(self, group: str, topic: str, name: str) -> bool:
        """Lend the next messages of one lite topic. Returns True if the group has finished all its messages."""
        lite = self.lite
        index = self.lite.index
        place = loan_place(group, topic, name)
        if (head := index.head(topic, name)) is None:
            lite.loans.drop(place)
            return True
        position = index.position(group, topic, name, head) or 0
        room = self.count_max - len(self.records)
        loan = lite.loan(place, head, position)
        # A lite topic is consumed in order, and a consumer may still work on its earlier messages.
        if loan is not None and loan.locked:
            return False
        # The lowest leased message is gone. Forget the leases, and begin again at the first unfinished message that exists.
        if loan is not None and index.message(topic, name, head, loan.floor) is None:
            lite.loans.drop(place)
            loan = None
        if loan is None:
            acked = index.acked(group, topic, name, head)
            start = index.first(topic, name, head, position)
            # The message after an acked one may have been given up.
            while start <= head.offset and start in acked:
                start = index.first(topic, name, head, first_unfinished(start, acked))
            loan = Progress(place, start, head.since)
            loan.committed = position
            wanted = [at for at in range(start, min(start + room, head.offset + 1)) if at not in acked]
        else:
            wanted = loan.first_due(room, orderly=True)
        for offset, record in self._read(topic, name, head, wanted):
            before = loan.leases[offset].counted if offset in loan.leases else 0
            until = trio.current_time() + self.invisible_ms / 1000
            lite.lend(loan, (offset,), Lease(self.pop_ms, until, before + 1, "", holder=self.holder))
            if self.holder:
                lite.broker.holders.lent(place.group, self.holder, trio.current_time())
            loan.next = max(loan.next, offset + 1)
            self.records.append(record)
            self.before.append(before)
            self.size += len(record)
        return not wanted

    def _read(self, topic: str, name: str, head: Entry, wanted: list[int]) -> list[tuple[int, memoryview]]:
        """Read the `wanted` messages of a lite topic in order, up to `size_max`. Returns pairs of offset and record.

        A record that is damaged or not in memory ends the list. The error is raised only for the first record.
        """
        found: list[tuple[int, memoryview]] = []
        size = self.size
        try:
            for offset in wanted:
                if size >= self.size_max or (entry := self.lite.index.message(topic, name, head, offset)) is None:
                    break
                found.append((offset, self.lite.index.record(entry)))
                size += entry.size
        except (WouldBlock, CorruptRecord, Damaged):
            if not found:
                raise
        return found

    # --- for a wildcard group

    def _read_on(self, one: Subscriber, sweep: Sweep) -> None:
        """Read on in one unread queue of the parent topic, and make the lite topics found there ready. The queues take turns."""
        queue_id = next(iter(sweep.unread))
        sweep.unread.move_to_end(queue_id)
        stored = self.lite.broker.offsets.query(one.group, one.topic, queue_id) or 0
        cursor = sweep.cursors.get(queue_id)
        if cursor is None or cursor.committed != stored:  # a tool has moved the group
            cursor = sweep.cursors[queue_id] = Cursor(stored, stored)
        found, following = read_names(self.lite, one.topic, queue_id, cursor.next)
        if following == cursor.next:
            del sweep.unread[queue_id]
            return
        cursor.next = following
        for moved in dict.fromkeys([queue_id, *(sweep.found(name, queue_id, offset) for offset, name in found)]):
            self._commit(one, sweep, moved)

    def _commit(self, one: Subscriber, sweep: Sweep, queue_id: int | None) -> None:
        """Move the group's offset in this queue to the lowest one in `Cursor.open`, or to the cursor if no lite topic is open.

        It does nothing if `queue_id` is None, or if somebody else has moved the offset.
        """
        if queue_id is not None:
            cursor = sweep.cursors[queue_id]
            place = (one.group, one.topic, queue_id)
            floor = next(iter(cursor.open), cursor.next)
            if floor != cursor.committed == (self.lite.broker.offsets.query(*place) or 0) and self.lite.broker.offsets.commit(
                *place, floor
            ):
                cursor.committed = floor
