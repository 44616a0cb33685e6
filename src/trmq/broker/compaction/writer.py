"""`SnapshotWriter`: appends a new snapshot of one queue. It merges the former snapshot with the later messages.

The first pass finds the newest offset of each key among the later messages. The second pass copies. Sends go on meanwhile: their messages
lie beyond the snapshot's end. After any failure the former snapshot still counts, because only the seal replaces it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import blake2b

import msgspec
import trio

from trmq.broker.detours import Draft
from trmq.broker.queue_cursor import unit_at
from trmq.errors import CorruptRecord, DiskFull, OffsetOutOfRange
from trmq.host import Held
from trmq.log import Put, Queue
from trmq.log.cold_reads import loaded
from trmq.message import COMPACTED_TOPIC, KEYS, decode_properties
from trmq.record import properties_of
from trmq.signals import Signal

from .snapshots import CHUNKS, SEALS, Last, Seal, Snapshots, offset_of, time_of

logger = logging.getLogger("trmq.broker")

CHUNK_BYTES = 32 << 10
"""A pull reads a whole chunk. A larger record gets a chunk of its own."""
CHUNKS_AHEAD = 32
"""The writer waits when so many chunks are not dispatched yet, so that it delays no send for long."""
KEYS_MAX = 500_000
"""The snapshot ends early when the first pass has seen this many keys (about 70 MB). The next snapshot goes on from there."""
UNITS_A_STEP = 32
"""Each may need a read from the disk: see `LOADS_MAX`."""


def _key(record: memoryview) -> bytes | None:
    """A digest of the whole KEYS property, which may be long."""
    (properties,) = properties_of([record])
    if not properties:
        raise CorruptRecord(f"its message {offset_of(record)} is damaged; run `trmq store check`")
    key = decode_properties(properties).get(KEYS)
    return blake2b(key.encode(), digest_size=16).digest() if key else None


class SnapshotWriter:
    """`dispatched` is set when records reach `COMPACTED_TOPIC`."""

    def __init__(
        self, snapshots: Snapshots, queue: Queue, put: Callable[[Draft], Put], commit: Callable[[], Awaitable[None]], dispatched: Signal
    ) -> None:
        self._snapshots, self._store, self._queue = snapshots, snapshots.store, queue
        self._put, self._commit, self._dispatched = put, commit, dispatched
        self._newest: dict[bytes | None, int] = {}
        self._chunk: list[memoryview] = []
        self._chunk_size = 0
        self._chunk_max = min(CHUNK_BYTES, self._store.log.segment_size // 8)
        self._first: Put | None = None
        self._chunks = self._size = 0

    async def write(self, former: Seal | None) -> None:
        """Raises `DiskFull`, `CorruptRecord`, `MessageIllegal`, one of `UNUSABLE`, or `OffsetOutOfRange` if the topic is deleted."""
        index, covered = self._queue.index, 0 if former is None else former.end
        start = max(covered, index.min_offset)
        if start > covered:
            sentence = "compaction queue %d of topic %s lacks the offsets %d to %d: this broker's log began after them"
            logger.error(sentence, self._queue.queue_id, self._queue.topic, covered, start - 1)
        end, size = await self._find_newest(start, index.max_offset)
        chunks = range(0) if former is None else range(former.first_chunk, former.end_chunk)
        self._check_room(size + (0 if former is None else former.size))
        for chunk in chunks:
            await trio.lowlevel.checkpoint()
            for record in await loaded(self._store.disk, partial(self._snapshots.records, chunk)):
                if _key(record) not in self._newest:
                    await self._add(record)
        offset = start
        while offset < end:
            for record in await self._read(offset, end):
                if (key := _key(record)) is not None and self._newest[key] == offset:
                    await self._add(record)
                offset += 1
        await self._seal(end)

    async def _find_newest(self, offset: int, end: int) -> tuple[int, int]:
        """Returns the end of the snapshot, and an estimate of the bytes that the later messages add."""
        size = 0
        while offset < end and len(self._newest) < KEYS_MAX:
            for record in await self._read(offset, end):
                key = _key(record)
                size += 0 if key in self._newest else len(record)
                self._newest[key] = offset
                offset += 1
        return offset, size

    def _check_room(self, size: int) -> None:
        """An unfinished snapshot would only take the last space."""
        free = self._store.disk.space(self._store.config.commit_log_path)[1]
        if size > free:
            raise DiskFull(f"its snapshot may need {size} bytes, and the disk has {free}; free some space")

    async def _read(self, offset: int, end: int) -> list[memoryview]:
        """The next records of the queue, at least one."""

        def read() -> list[memoryview]:
            self._check_topic()
            records, size = [], 0
            for at in range(offset, min(end, offset + UNITS_A_STEP)):
                unit = unit_at(self._queue.index, at)
                records.append(self._snapshots.record(unit.phy, unit.size))
                if (size := size + unit.size) > CHUNK_BYTES:
                    break
            return records

        await trio.lowlevel.checkpoint()
        return await loaded(self._store.disk, read)

    def _check_topic(self) -> None:
        if self._store.find_queue(self._queue.topic, self._queue.queue_id) is not self._queue:
            raise OffsetOutOfRange("its topic was deleted")

    async def _add(self, record: memoryview) -> None:
        if self._chunk_size + len(record) > self._chunk_max:
            await self._end_chunk()
        self._chunk.append(memoryview(bytes(record)))  # a view would keep all that was read with it
        self._chunk_size += len(record)
        self._size += len(record)

    async def _end_chunk(self) -> None:
        if not self._chunk:
            return
        last = Last(offset_of(self._chunk[-1]), time_of(self._chunk[-1]))
        put = await self._append(CHUNKS, b"".join(self._chunk), last.properties())
        self._chunk, self._chunk_size = [], 0
        self._first, self._chunks = self._first or put, self._chunks + 1
        while put.queue_offset - self._store.open_queue(COMPACTED_TOPIC, CHUNKS).index.max_offset >= CHUNKS_AHEAD:
            await self._dispatched.wait()

    async def _seal(self, end: int) -> None:
        await self._end_chunk()
        phy, first = (self._store.max_phy, 0) if self._first is None else (self._first.phy_offset, self._first.queue_offset)
        seal = Seal(self._queue.topic, self._queue.queue_id, end, phy, first, first + self._chunks, self._size)
        await self._append(SEALS, msgspec.json.encode(seal), {})

    async def _append(self, queue_id: int, body: bytes, properties: dict[str, str]) -> Put:
        """The disk's limit for sends does not apply: only a snapshot lets retention free space."""
        store = self._store
        while True:
            await trio.lowlevel.checkpoint()
            self._check_topic()
            refusal, store.refuse_writes = store.refuse_writes, None
            try:
                put = self._put(Draft(COMPACTED_TOPIC, queue_id, body, properties, again=True))
                break
            except Held as held:
                over = held.over
            finally:
                store.refuse_writes = refusal
            await over()
        await self._commit()
        return put
