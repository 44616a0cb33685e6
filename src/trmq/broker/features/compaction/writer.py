"""`SnapshotWriter`: appends a new snapshot of one queue. It merges the former snapshot with the later messages.

The first pass finds the newest offset of each key among the later messages. The second pass checks and measures the chunks, and the third
appends them. The checks come first because nothing removes the chunks of a failed attempt, and retention tries again and again.

Sends go on meanwhile: their messages lie beyond the snapshot's end.

After any failure the former snapshot still counts, because only the seal replaces it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from hashlib import blake2b

import msgspec
import trio

from trmq.broker.base.master_work import beyond_the_disk_limit, write_all
from trmq.broker.base.queue_unit import unit_at
from trmq.broker.features.feature import BrokerServices
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import properties_of, record_size
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal, OffsetOutOfRange
from trmq.log import Put, Queue
from trmq.log.base.cold_reads import loaded
from trmq.message import COMPACTED_TOPIC, HOST_V6_SIZE, KEYS, decode_properties, encode_properties
from trmq.runtime.signals import Signal

from .snapshots import CHUNKS, SEALS, Last, Seal, Snapshots, offset_of, time_of

logger = logging.getLogger("trmq.broker")

CHUNK_BYTES = 32 << 10
"""A pull reads a whole chunk. A larger record gets a chunk of its own."""
BYTES_AHEAD = 1 << 20
"""The writer waits when so much of the log is not dispatched yet, so that it delays no send for long."""
KEYS_MAX = 500_000
"""The snapshot ends early when the first pass has seen this many keys (about 70 MB). The next snapshot goes on from there."""
UNITS_A_STEP = 16
"""The most messages that one step reads. Each may need two reads from the disk: see `LOADS_MAX`."""
CHUNK_FRAME = record_size(0, len(COMPACTED_TOPIC), len(encode_properties(Last(0, 0).properties())), HOST_V6_SIZE, HOST_V6_SIZE)
"""The most bytes that a chunk adds to its messages."""
ADDED_BYTES_MAX = 512
"""Room for the properties that a message gets on its way: an id, and those of a delay, a timer or a transaction."""


def check_fits_a_snapshot(topic: str, size: int, segment_size: int) -> None:
    """Raise `MessageIllegal` if a chunk with this message would not fit into a segment.

    `size` is that of body and properties. A message that fits no snapshot would stop retention until its key gets a new message.
    """
    frame = record_size(0, len(topic), ADDED_BYTES_MAX + len(topic), HOST_V6_SIZE, HOST_V6_SIZE)  # REAL_TOPIC repeats the name
    if size > (size_max := segment_size - CHUNK_FRAME - frame):
        complaint = (
            f"a message of the compaction topic {topic} may have at most {size_max} bytes with its properties, and this one has {size}"
        )
        raise MessageIllegal(f"{complaint}: send a smaller message, or use a broker with a larger mappedFileSizeCommitLog")


def _damaged(offset: int) -> CorruptRecord:
    return CorruptRecord(f"its message {offset} is damaged; run `trmq store check`")


def _checked(record: memoryview, offset: int) -> memoryview:
    """Return the record if it has this queue offset. Otherwise raise `CorruptRecord`.

    A record that Apache's broker has written has no checksum for that field. A wrong copy would get the valid CRC of its chunk.
    """
    if offset_of(record) != offset:
        raise _damaged(offset)
    return record


def _key(record: memoryview) -> bytes | None:
    """A digest of the record's whole KEYS property, which may be long. None if the record has no key."""
    (properties,) = properties_of([record])
    if not properties:
        raise _damaged(offset_of(record))
    key = decode_properties(properties).get(KEYS)
    return blake2b(key.encode(), digest_size=16).digest() if key else None


class SnapshotWriter:
    """Writes one snapshot of `queue`. The signal `dispatched` must be set when records reach `COMPACTED_TOPIC`."""

    def __init__(self, broker: BrokerServices, snapshots: Snapshots, queue: Queue, dispatched: Signal) -> None:
        self._snapshots = snapshots
        self._store = snapshots.store
        self._queue = queue
        self._broker = broker
        self._dispatched = dispatched
        self._newest: dict[bytes, int] = {}  # the newest queue offset of each key, by ascending offset
        self._chunk_max = min(CHUNK_BYTES, self._store.log.segment_size // 8)
        self._first: Put | None = None
        """The first chunk that was appended."""
        self._chunks = self._needed = 0
        """The number of appended chunks, and the bytes that all chunks need in the log."""
        self.log_bytes = 0
        """By how much this writer has lengthened the log. That includes the ends of segments which were too short for a chunk."""

    async def write(self, former: Seal | None) -> Seal:
        """Append the chunks and the seal of a snapshot that replaces `former`. Returns that seal.

        Raises `DiskFull`, `Damaged`, `CorruptRecord`, `MessageIllegal`, one of `UNUSABLE`, or `OffsetOutOfRange` if the topic is deleted.
        """
        index = self._queue.index
        covered = 0 if former is None else former.end
        start = max(covered, index.min_offset)
        if start > covered:
            sentence = (
                "compaction queue %d of topic %s lacks the offsets %d to %d: this broker's log began after them, so consumers cannot "
                "read these messages at this broker"
            )
            logger.error(sentence, self._queue.queue_id, self._queue.topic, covered, start - 1)
        end = await self._find_newest(start, index.max_offset)
        await self._each_chunk(former, self._measure)
        self._check_room()
        await self._each_chunk(former, self._append_chunk)
        return await self._seal(end)

    async def _find_newest(self, offset: int, end: int) -> int:
        """Note the newest offset of each key from `offset` to `end`. Returns the snapshot's end, which `KEYS_MAX` may make earlier."""
        while offset < end and len(self._newest) < KEYS_MAX:
            for record in await self._read(range(offset, min(end, offset + UNITS_A_STEP))):
                if record is None:
                    sentence = (
                        "message %d in compaction queue %d of topic %s was damaged and given up (discarded by an operator), so the "
                        "compacted queue lacks it"
                    )
                    logger.error(sentence, offset, self._queue.queue_id, self._queue.topic)
                elif (key := _key(record)) is not None:
                    self._newest.pop(key, None)
                    self._newest[key] = offset
                offset += 1
        return offset

    async def _each_chunk(self, former: Seal | None, take: Callable[[list[memoryview]], Awaitable[None]]) -> None:
        """Pass the records of each new chunk to `take`.

        First come the records of `former` whose keys have no later message, and then the newest later message of each key.
        """
        chunk: list[memoryview] = []
        size = 0

        async def add(record: memoryview) -> None:
            nonlocal chunk, size
            if chunk and size + len(record) > self._chunk_max:
                await take(chunk)
                chunk = []
                size = 0
            chunk.append(memoryview(bytes(record)))  # a view would keep all that was read with it
            size += len(record)

        for number in () if former is None else range(former.first_chunk, former.end_chunk):
            await trio.lowlevel.checkpoint()
            for record in await loaded(self._store.disk, partial(self._snapshots.records, number), is_patient=False):
                if not self._newest or _key(record) not in self._newest:
                    await add(record)
        offsets = list(self._newest.values())
        done = 0
        while done < len(offsets):
            for newest in await self._read(offsets[done : done + UNITS_A_STEP]):
                if newest is not None:
                    await add(_checked(newest, offsets[done]))
                done += 1
        if chunk:
            await take(chunk)

    async def _measure(self, chunk: list[memoryview]) -> None:
        """Check that the chunk fits into a segment, and count its bytes."""
        size = sum(map(len, chunk)) + CHUNK_FRAME
        self._store.log.must_fit(size)
        self._needed += size

    def _check_room(self) -> None:
        total, free = self._store.disk.space(self._store.config.commit_log_path)
        if total and self._needed > free:
            raise DiskFull(f"its snapshot needs {self._needed} bytes, and the disk has {free}; free some space")

    async def _read(self, offsets: Sequence[int]) -> list[memoryview | None]:
        """Read the records at these queue offsets, in order. It stops after about `CHUNK_BYTES`, but reads at least one record.

        None stands for a record that was given up. Raises `Damaged` if damage lasts, so that the other queues get their snapshots.
        """

        def read() -> list[memoryview | None]:
            self._check_topic()
            records = []
            size = 0
            for at in offsets:
                unit = unit_at(self._queue.index, at)
                records.append(self._snapshots.record(unit.phy, unit.size))
                if (size := size + unit.size) > CHUNK_BYTES:
                    break
            return records

        await trio.lowlevel.checkpoint()
        return await loaded(self._store.disk, read, is_patient=False)

    def _check_topic(self) -> None:
        if self._store.find_queue(self._queue.topic, self._queue.queue_id) is not self._queue:
            raise OffsetOutOfRange("its topic was deleted")

    async def _append_chunk(self, chunk: list[memoryview]) -> None:
        put = await self._append(CHUNKS, b"".join(chunk), Last(offset_of(chunk[-1]), time_of(chunk[-1])).properties())
        self._first = self._first or put
        self._chunks += 1
        while put.phy_offset + put.size - self._store.dispatched > BYTES_AHEAD:
            await self._dispatched.wait()

    async def _seal(self, end: int) -> Seal:
        phy, first = (self._store.max_phy, 0) if self._first is None else (self._first.phy_offset, self._first.queue_offset)
        seal = Seal(self._queue.topic, self._queue.queue_id, end, phy, first, first + self._chunks)
        await self._append(SEALS, msgspec.json.encode(seal), {})
        return seal

    async def _append(self, queue_id: int, body: bytes, properties: dict[str, str]) -> Put:
        """Append and commit one record of `COMPACTED_TOPIC`.

        The disk's limit for sends does not apply: only a snapshot lets retention free space.
        """

        def append() -> Put:
            self._check_topic()
            began = self._store.log.next_phy
            with beyond_the_disk_limit(self._store):
                put = self._broker.put(PutRequest(COMPACTED_TOPIC, queue_id, body, properties, again=True))
            self.log_bytes += put.phy_offset + put.size - began
            return put

        await trio.lowlevel.checkpoint()
        return (await write_all([append], self._broker.commit))[0]
