"""The records of a snapshot, and `Snapshots`: the newest snapshot of each queue.

A snapshot of a compaction queue is a copy of the newest message of each key. It is in the log, so retention may delete the originals.

Both kinds of record are messages of `COMPACTED_TOPIC`, which is in no table and so is closed to clients.

    queue 0, a chunk   body: whole records of one queue, by ascending offset   property LAST: offset and store time of the last one
    queue 1, a seal    body: `Seal` as JSON

A seal follows its chunks. So a log that has the seal has the whole snapshot, unless it begins later. Chunks without a seal are never read.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import queued_record
from trmq.broker.tables.deletion import DeletedTopics
from trmq.common.record import FIXED_SIZE, STORE_TIME_END, decode_record, store_time
from trmq.errors import CorruptRecord
from trmq.log import Queue, Store
from trmq.message import COMPACTED_TOPIC

logger = logging.getLogger("trmq.broker")

CHUNKS = 0
SEALS = 1
DIGITS = 19
"""The width of each number in the property LAST."""
OFFSET_AT = 20
"""Where a record has its queue offset."""
LASTS_MAX = 4096
"""`Snapshots` remembers the property LAST of this many chunks."""


class Seal(msgspec.Struct, frozen=True, rename="camel"):
    """The record that completes a snapshot.

    The snapshot has the newest message of each key below queue offset `end`. Its chunks are the units [first_chunk, end_chunk) of queue
    `CHUNKS`, and begin at log offset `phy`.
    """

    topic: str
    queue_id: int
    end: int
    phy: int
    first_chunk: int
    end_chunk: int


class Snapshot(NamedTuple):
    seal: Seal
    end_phy: int
    """The log offset after the seal."""


class Last(NamedTuple):
    """The last record of a chunk. The numbers have a fixed width, so that they are the chunk's last bytes."""

    offset: int
    store_ms: int

    def properties(self) -> dict[str, str]:
        return {"LAST": f"{self.offset:0{DIGITS}}{self.store_ms:0{DIGITS}}"}


def offset_of(record: memoryview) -> int:
    return int.from_bytes(record[OFFSET_AT : OFFSET_AT + 8])


def time_of(record: memoryview) -> int:
    return store_time(record[:STORE_TIME_END]) or 0


def _split(body: memoryview) -> Iterator[memoryview]:
    """Cut the body of a chunk into its records."""
    at = 0
    while at < len(body):
        size = max(FIXED_SIZE, int.from_bytes(body[at : at + 4]))
        yield body[at : at + size]
        at += size


class Snapshots:
    """Finds the newest snapshot of each queue by reading the seals, and reads its chunks. Masters and slaves both do that.

    Reads may raise `NotInMemory`, `Damaged`, `CorruptRecord`, or one of `UNUSABLE`.
    """

    def __init__(self, store: Store, deleted: DeletedTopics) -> None:
        self.store = store
        self._deleted = deleted
        self._newest: dict[tuple[str, int], Snapshot] = {}
        self._seals: Queue | None = None
        self._lasts: dict[int, Last] = {}  # by the chunk's log offset, so that a search does not check each chunk again
        self._next = self._read_to = 0  # queue offset and log offset after the last seal that was read

    def read_seal(self) -> bool:
        """Read the next seal, and make its snapshot the newest one of its queue. Returns False if there is no further seal."""
        seals = self.store.find_queue(COMPACTED_TOPIC, SEALS)
        if seals is not self._seals or self._restarted():  # a truncation replaces the queue
            self._seals = seals
            self._next = 0
            self._read_to = 0
            self._newest = {}
            self._lasts = {}
        if seals is None or (offset := max(self._next, seals.index.min_offset)) >= seals.index.max_offset:
            return False
        unit = unit_at(seals.index, offset)
        if unit.phy >= self.store.min_phy:
            self._take_seal(unit.phy, unit.size)
        self._next = offset + 1
        self._read_to = unit.phy + unit.size
        return True

    def _take_seal(self, phy: int, size: int) -> None:
        if (record := self.record(phy, size)) is None:
            logger.error(
                "a compaction topic may have lost messages: the snapshot of one queue (a copy of the newest message of each message key) "
                "is unusable, because its last record, at log offset %d, was damaged and given up (discarded by an operator); check "
                "your compaction topics for missing or outdated values, and send those again",
                phy,
            )
            return
        seal = msgspec.json.decode(decode_record(record).body, type=Seal)
        if not self._deleted.covers(seal.topic, phy):
            self.store.continue_queue(seal.topic, seal.queue_id, seal.end)
            self._newest[seal.topic, seal.queue_id] = Snapshot(seal, phy + size)

    def _restarted(self) -> bool:
        """Whether the last seal that was read has left its queue. A master whose log has no seal numbers the next ones from 0."""
        if self._seals is None or self._next <= self._seals.index.min_offset:
            return False
        index = self._seals.index
        if (index.max_offset, index.end_phy) == (self._next, self._read_to):  # it is still the last one, so no file is read
            return False
        unit = index.unit(self._next - 1)
        return unit is None or unit[0] + unit[1] != self._read_to

    @property
    def seal_waits(self) -> bool:
        """Whether a seal was appended that is not read yet."""
        return self._seals is not None and max(self._next, self._seals.index.min_offset) < self._seals.next_offset

    def seals(self) -> list[Seal]:
        """The seal of each queue's newest snapshot. Forgets the snapshots that are gone."""
        self._newest = {key: snapshot for key, snapshot in self._newest.items() if self._exists(snapshot.seal)}
        return [snapshot.seal for snapshot in self._newest.values()]

    def topics(self) -> set[str]:
        """The topics that have a snapshot."""
        return {seal.topic for seal in self.seals()}

    def _exists(self, seal: Seal) -> bool:
        """Whether the log still has the snapshot's first chunk, and its topic was not deleted since."""
        return seal.phy >= self.store.min_phy and not self._deleted.covers(seal.topic, seal.phy)

    def get(self, topic: str, queue_id: int) -> Snapshot | None:
        """The newest snapshot of this queue, or None if it has no valid one."""
        snapshot = self._newest.get((topic, queue_id))
        if snapshot is None or not self._exists(snapshot.seal):
            return None
        index = self.store.queue(topic, queue_id)  # a slave may have missed a deletion: then the queue is younger than the snapshot
        return snapshot if index is not None and index.holds_below(snapshot.seal.end, snapshot.seal.phy) else None

    def unsealed_from(self) -> int:
        """The log offset of the first chunk after the last seal, if this broker has no snapshot yet. Otherwise the log's end.

        A new slave may have copied chunks, and not yet their seal.
        """
        chunks = self.store.queue(COMPACTED_TOPIC, CHUNKS)
        end = self.store.max_phy
        if self.topics() or chunks is None or chunks.end_phy <= max(self._read_to, self.store.min_phy):
            return end
        message = next(self.records(chunks.max_offset - 1), None)
        if message is not None and self._deleted.covers(decode_record(message, check_crc=False).topic, chunks.end_phy - 1):
            return end
        return self._place(chunks.find(self._read_to))[0]

    def record(self, phy: int, size: int) -> memoryview | None:
        """The checked record at this place. None if it was given up. Raises `CorruptRecord` if it is outside the log."""
        return queued_record(self.store, phy, size)

    def _place(self, chunk: int) -> tuple[int, int]:
        """The log offset and size of a chunk. `chunk` is its offset in the queue `CHUNKS`."""
        unit = unit_at(self.store.open_queue(COMPACTED_TOPIC, CHUNKS).index, chunk)
        return unit.phy, unit.size

    def last(self, seal: Seal, chunk: int) -> Last:
        """The last message of a snapshot up to the end of this chunk. Its offset is -1 if there is none."""
        lasts = map(self._last_in, range(chunk, seal.first_chunk - 1, -1))
        return next((last for last in lasts if last is not None), Last(-1, 0))

    def _last_in(self, chunk: int) -> Last | None:
        """A chunk's property LAST. None if the chunk was given up. Only the first call reads and checks the chunk."""
        phy, size = self._place(chunk)
        if phy not in self._lasts:
            if (record := self.record(phy, size)) is None:
                return None
            text = bytes(record[-2 * DIGITS - 1 : -1])
            if not text.isdigit():
                raise CorruptRecord(
                    f"the record at log offset {phy} is not a part of a compaction snapshot (a copy of the newest message of each message "
                    "key), as it should be; run `trmq store check`"
                )
            if len(self._lasts) == LASTS_MAX:
                self._lasts.clear()
            self._lasts[phy] = Last(int(text[:DIGITS]), int(text[DIGITS:]))
        return self._lasts[phy]

    def records(self, chunk: int) -> Iterator[memoryview]:
        """The records in a chunk, by ascending offset. None of them if the chunk was given up."""
        phy, size = self._place(chunk)
        if (record := self.record(phy, size)) is None:
            self._lasts.pop(phy, None)
            return iter(())
        return _split(memoryview(decode_record(record, check_crc=False).body))
