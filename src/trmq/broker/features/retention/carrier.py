"""`Carrier`: the feature that carries owed messages forward, and that keeps the store's table of them up to date.

`log.carried` explains the records. Only a working master writes them. Every broker learns of them from the log, the master too, so the
table has only what is committed.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import attrs
import trio

from trmq.broker.base.master_work import write_all
from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices, Feature
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal, OffsetOutOfRange
from trmq.log import Put
from trmq.log.base.damage import Damaged
from trmq.log.base.dispatch import index_keys
from trmq.log.base.index_files import UNUSABLE
from trmq.log.carried.directory import CHUNKS, DIRECTORIES, Entry, Row, decode_directory, encode_directory, key_slots
from trmq.log.carried.queue import CarriedQueue
from trmq.message import CARRIED_TOPIC
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal, paced

from .carrying import NOTHING_OWED, Batch, Limits, next_batch
from .debts import Key, Unfinished
from .void import is_void

logger = logging.getLogger("trmq.broker")

FAILURES = (Damaged, CorruptRecord, DiskFull, MessageIllegal, *UNUSABLE)
"""After one of these, the log file stays, and the next round of the cleaner tries again."""
WRITE_BYTES = 256 << 10
"""The chunks of one directory are written together. They have about this size, or the rows of one batch."""
SETTLE_S = 2.0
"""How long a round of the cleaner waits for the disk and the slaves to have the copies."""
DROPPED_A_STEP = 2000
ALL = 1 << 62


@attrs.define
class _Job:
    """One call of `Carrier.carry`, which the master's task does for the cleaner."""

    owed: Mapping[Key, Unfinished]
    end: int
    is_done: bool = False
    ended: trio.Event = attrs.Factory(trio.Event)
    chunks: list[tuple[Entry, bytes]] = attrs.Factory(list)
    """The entries that are not written yet, each with the body of its chunk."""


class Carrier(Feature):
    """Carries messages forward. It lives as long as the open store."""

    topic = CARRIED_TOPIC

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self._store = broker.store
        self._table = broker.store.carried
        self._durability = broker.store_service.durability
        self._reading = trio.Lock()
        self._next = 0
        """The queue offset of the first directory that the table lacks."""
        self._truncations = self._durability.truncations
        self._deletions = -1
        """The value of `DeletedTopics.changes` that the table has followed."""
        self._jobs: trio.Nursery | None = None
        self._written_to = 0
        """The end of the last directory that this master has written."""
        self._arrival = Signal()
        self._complaint = ""

    # --- reading the directories, in any role

    def arrived(self, queue_id: int, max_offset: int) -> None:
        if queue_id == DIRECTORIES and not self.working:
            self.broker.store_service.cleaner.wake()
        self._arrival.set()

    async def settled(self) -> bool:
        """Wait until no fault can take the directories that this master has written, and read them. Returns whether that holds for all."""
        service = self.broker.store_service
        end = self._written_to
        is_safe = False
        with trio.move_on_after(SETTLE_S), suppress(OffsetOutOfRange):  # a new role may truncate the log
            service.request_flush(end)
            await service.flushed.reach(end)
            while self._store.confirm < end:
                await self._arrival.wait()
            is_safe = not self.broker.unsure()
        return is_safe and await self.catch_up()

    async def catch_up(self, *, is_patient: bool = False) -> bool:
        """Bring the table up to date with the dispatched log. Returns False if that is not possible now.

        A broker calls this with `is_patient` before it serves in a role. It then waits for the repair of a damaged directory, because
        consumers would otherwise skip its messages.
        """
        if not self._next and not self._store.indexes.known_end(CARRIED_TOPIC, DIRECTORIES):
            return True
        async with self._reading:
            if self._durability.truncating:
                return False
            try:
                await self._read_directories(is_patient)
            except FAILURES as error:
                if is_patient:
                    raise
                self._complain(error)
                return False
            return self._truncations == self._durability.truncations

    async def _read_directories(self, is_patient: bool) -> None:
        store = self._store
        pace = Pace()
        if self._truncations != self._durability.truncations:  # some of the directories may be gone
            truncations = self._durability.truncations
            async for key in paced(self._table.keys(), pace):
                await self._drop(key, ALL, pace)
            self._next = 0
            self._truncations = truncations
        while (found := await must_read(store.disk, self._next_directory, is_patient=is_patient)) is not None:
            offset, phy, entries = found
            async for entry in paced(entries, pace):
                await must_read(store.disk, partial(self._apply, entry, phy), is_patient=is_patient)
            self._next = offset + 1
        deleted = self.broker.deleted
        if (changes := deleted.changes) != self._deletions:
            async for key in paced(self._table.keys(), pace):
                await self._drop(key, deleted.table.get(key[0], 0), pace)
            self._deletions = changes

    def _next_directory(self) -> tuple[int, int, list[Entry]] | None:
        """The queue offset, the log offset and the entries of the first directory that the table lacks. None if it has all."""
        store = self._store
        index = store.queue(CARRIED_TOPIC, DIRECTORIES)
        if index is None or (offset := max(self._next, index.min_offset)) >= index.max_offset:
            return None
        unit = unit_at(index, offset)
        if unit.phy + unit.size > store.confirm:
            return None
        record = store.record(unit.phy, unit.size)  # None if it has expired, or an operator has given it up
        return offset, unit.phy, [] if record is None else decode_directory(decode_record(record).body)

    def _apply(self, entry: Entry, directory_phy: int) -> None:
        store = self._store
        if self.broker.deleted.covers(entry.topic, directory_phy):
            return
        if entry.rows and entry.chunk_phy < store.min_phy:  # a later entry has these messages, if they were still owed
            entry = Entry(entry.topic, entry.queue_id, entry.first, entry.end, entry.queue_end)
        if entry.rows:
            store.continue_queue(entry.topic, entry.queue_id, entry.queue_end)
        self._table.apply(entry)

    async def _drop(self, key: Key, phy: int, pace: Pace) -> None:
        """Forget a queue's carried messages below this log offset."""
        while self._table.drop_below(*key, phy, DROPPED_A_STEP):
            if pace.due():
                await trio.lowlevel.checkpoint()

    async def forget_deleted_chunks(self) -> None:
        """Forget the messages whose chunks retention has deleted. The master has dropped them in a directory, unless its disk was full."""
        pace = Pace()
        async with self._reading:
            async for key in paced(self._table.keys(), pace):
                while self._table.drop_chunks_below(*key, self._store.min_phy, DROPPED_A_STEP):
                    await trio.lowlevel.checkpoint()

    def _complain(self, error: Exception) -> None:
        if str(error) != self._complaint:
            self._complaint = str(error)
            logger.warning("the oldest commit log file stays, because its unfinished messages cannot be carried forward now: %s", error)

    # --- writing, on a master

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as self._jobs:
                try:
                    await trio.sleep_forever()
                finally:
                    self._jobs = None  # before the nursery closes
        finally:
            self._written_to = 0

    async def carry(self, owed: Mapping[Key, Unfinished], end: int) -> bool:
        """Append copies of the owed messages that are located below log offset `end`, and drop the carried ones that are not owed.

        Only the queues in `owed` change. Returns whether all is written. It is neither durable nor committed yet.
        """
        if not self.working or self._jobs is None or self._store.confirm < self._written_to or not await self.catch_up():
            return False
        if self._jobs is None:  # the role has ended meanwhile
            return False
        job = _Job(owed, end)
        self._jobs.start_soon(self._do, job)
        await job.ended.wait()
        return job.is_done

    async def _do(self, job: _Job) -> None:
        pace = Pace()
        try:
            async for key, owed in paced(job.owed.items(), pace):
                await self._carry_queue(job, key, owed, pace)
            await self._write(job)
            job.is_done = True
        except FAILURES as error:
            self._complain(error)
        finally:
            job.ended.set()

    async def _carry_queue(self, job: _Job, key: Key, owed: Unfinished, pace: Pace) -> None:
        store = self._store
        offset = 0
        while batch := await must_read(store.disk, partial(next_batch, store, key, owed, job.end, offset), is_patient=False):
            offset = batch.end
            if batch.first < batch.end and (chunk := await self._chunk(key, batch, job.end, pace)) is not None:
                job.chunks.append(chunk)
            rows = sum(len(entry.rows) or 1 for entry, _ in job.chunks)
            if rows >= Limits.of(store).rows or sum(len(body) for _, body in job.chunks) >= WRITE_BYTES:
                await self._write(job)
            if pace.due():
                await trio.lowlevel.checkpoint()

    async def _chunk(self, key: Key, batch: Batch, end: int, pace: Pace) -> tuple[Entry, bytes] | None:
        """Read the messages of a batch. Returns its entry and the body of its chunk, or None if the table says the same already."""
        store = self._store
        body = bytearray()
        rows: list[Row] = []
        async for unit in paced(batch.units, pace):
            if rows and rows[-1].phy == unit.phy:  # the next message of an inner batch
                last = rows[-1]
                rows.append(Row(unit.offset, unit.phy, unit.size, unit.code, last.store_ms, last.at, last.keys))
                continue
            record = await must_read(store.disk, partial(store.record, unit.phy, unit.size), is_patient=False)
            if record is None:  # an operator has given it up
                continue
            data = bytes(record)
            message = decode_record(data, check_crc=False)
            if not await is_void(self.broker, message):
                keys = key_slots(index_keys(message.properties))
                rows.append(Row(unit.offset, unit.phy, unit.size, unit.code, message.store_ms, len(body), keys))
                body += data
        # An earlier attempt may have carried them, without the deletion of the file that it was for.
        carried = self._table.get(*key) or CarriedQueue()
        has_same_rows = carried.offsets_within(batch.first, batch.end) == [row.offset for row in rows]
        if has_same_rows and carried.lowest_chunk(batch.first, batch.end) >= end:
            return None
        return Entry(*key, batch.first, batch.end, store.indexes.known_end(*key), rows=rows), bytes(body)

    async def _write(self, job: _Job) -> None:
        """Append the job's chunks, and then their directory."""
        chunks = job.chunks
        job.chunks = []
        puts = await write_all([partial(self._append, CHUNKS, body) for _, body in chunks if body], self.broker.commit)
        places = iter(puts)
        entries = [_with_chunk(entry, next(places)) if body else entry for entry, body in chunks]

        def append_directory() -> Put:
            # A directory behind the deletion of a topic would bring its messages back.
            kept = [one for one in entries if not (one.rows and self.broker.deleted.covers(one.topic, one.rows[0].phy))]
            return self._append(DIRECTORIES, encode_directory(kept))

        if entries:
            (put,) = await write_all([append_directory], self.broker.commit)
            self._written_to = put.phy_offset + put.size

    def _append(self, queue_id: int, body: bytes) -> Put:
        return self._store.append_internal(CARRIED_TOPIC, queue_id, body, self.broker.now_ms())

    async def drop_below(self, topic: str, phy: int) -> None:
        """Drop a topic's carried messages below this log offset, because they have expired."""
        queues = self._table.topics.get(topic, {})
        firsts = {(topic, queue_id): queue.offset_from_phy(phy, NOTHING_OWED.tail) for queue_id, queue in queues.items()}
        if firsts:
            await self.carry({key: Unfinished(first) for key, first in firsts.items()}, 0)
            await self.settled()


def _with_chunk(entry: Entry, put: Put) -> Entry:
    return Entry(entry.topic, entry.queue_id, entry.first, entry.end, entry.queue_end, put.phy_offset, put.size, entry.rows)
