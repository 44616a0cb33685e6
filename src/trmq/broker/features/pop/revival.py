"""`Revival`: delivers the messages again that were popped from Apache's broker, and not acked there.

Apache's consumer offset passes a message when it is popped. A *check point* remembers it. Check points and acks are timer messages for the
revive topic: a check point arrives there a second before its invisible time ends, and its acks a second later. As in Apache, the messages
without an ack are then copied to the group's pop retry topic. trmq writes no check points, so this work ends after a takeover.

The consumer offset of `READER` is the last record that is done, as in Apache. It moves when the copies are visible. So a fault may repeat
a message, but skips none.

Source: ref:features#3.3; `PopReviveService`.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import trio
from msgspec import field

from trmq.broker.base.master_work import with_room
from trmq.broker.features.feature import BrokerServices
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal
from trmq.log.base.cold_reads import loaded
from trmq.message import RETRY_PREFIX, TAGS, StoredMessage
from trmq.runtime.signals import Broadcast, paced
from trmq.wire.pop import MESSAGES_MAX, RETRY_V1, real_topic

from .journal import READER, record_at
from .progress import Place

logger = logging.getLogger("trmq.broker")

APACHE_QUEUES_MAX = 98
"""The higher queues of the revive topic are trmq's own."""
QUEUES = 8
"""Apache's default of reviveQueueNum."""
ACKS_WAIT_S = 3.0
"""How long the reader waits after new check points, so that their acks can arrive."""
WINDOW = 20_000
"""The most records that are handled together. Their acks are looked for in as many records after them."""


class Note(msgspec.Struct):
    """The body of a check point (tag `ck`), an ack (`ack`) or several acks (`bAck`)."""

    group: str = field(name="c")
    topic: str = field(name="t")
    queue_id: int = field(name="q", default=0)
    start: int = field(name="so", default=0)
    """The first offset of the pop."""
    pop_ms: int = field(name="pt", default=0)
    count: int = field(name="n", default=0)
    distances: list[int] | None = field(name="d", default=None)
    """Each message's offset minus `start`. Without this list, the `count` messages have consecutive offsets."""
    acked_bits: int = field(name="bm", default=0)
    """Bit n is set if message n of the check point has an ack."""
    free: bool = field(name="sp", default=False)
    ack: int = field(name="ao", default=-1)
    acks: list[int] | None = field(name="aol", default=None)

    @property
    def key(self) -> tuple[str, str, int, int, int]:
        """Identifies the pop. A check point and its acks have the same key."""
        return self.group, self.topic, self.queue_id, self.start, self.pop_ms

    @property
    def unacked(self) -> list[int]:
        """The offsets of a check point that have no bit in `acked_bits`."""
        distances = (self.distances or range(self.count))[:MESSAGES_MAX]
        return [self.start + distance for bit, distance in enumerate(distances) if not self.acked_bits >> bit & 1]


_decode = msgspec.json.Decoder(Note).decode


class Revival:
    """Reads Apache's queues of the revive topic, and copies the messages without an ack to the retry topics.

    `settle` commits the appended records, and waits until they are visible. `wake` lets the held pops of a queue look again.
    """

    def __init__(self, broker: BrokerServices, topic: str, settle: Callable[[], Awaitable[None]], wake: Callable[[Place], None]) -> None:
        self._broker = broker
        self._store = broker.store
        self._topic = topic
        self._settle = settle
        self._wake = wake
        self.arrival = Broadcast()

    async def run(self) -> None:
        """Follow each of Apache's queues in a task of its own. Never returns."""
        left = {queue_id for _, queue_id in self._store.indexes.of_topic(self._topic) if queue_id < APACHE_QUEUES_MAX}
        async with trio.open_nursery() as nursery:
            for queue_id in sorted(left.union(range(QUEUES))):
                nursery.start_soon(self._follow, queue_id)

    async def _follow(self, queue_id: int) -> None:
        """Handle the check points of one queue, a `WINDOW` at a time, and wait for more. Never returns."""
        broker = self._broker
        done = broker.offsets.query(READER, self._topic, queue_id)
        start = 0 if done is None else done + 1
        while True:
            index = await with_room(partial(loaded, self._store.disk, partial(self._store.queue, self._topic, queue_id)))
            if index is None or (start := max(start, index.min_offset)) >= index.max_offset:
                await self.arrival.wait()
                continue
            end = min(index.max_offset, start + WINDOW)
            await trio.sleep(ACKS_WAIT_S)
            points = await self._unacked(queue_id, start, end, min(index.max_offset, end + WINDOW))
            for point, offsets in points:
                for offset in offsets:
                    await with_room(partial(self._copy, point, offset))
                    await trio.lowlevel.checkpoint()
            await with_room(self._settle)
            broker.offsets.commit(READER, self._topic, queue_id, end - 1)
            for place in dict.fromkeys(Place(point.group, point.topic, 0) for point, _ in points):
                self._wake(place)
            start = end

    async def _unacked(self, queue_id: int, start: int, end: int, acks_end: int) -> list[tuple[Note, list[int]]]:
        """The check points from `start` to `end`, each with its offsets that have no ack before `acks_end`."""
        points: dict[object, tuple[Note, list[int]]] = {}
        async for at in paced(range(start, acks_end)):
            if (record := await with_room(partial(self._read, self._topic, queue_id, at))) is None:
                continue
            try:
                note = _decode(record.body)
            except msgspec.DecodeError as error:
                logger.error(
                    "record %d in queue %d of %s is neither a pop checkpoint nor an ack, and is skipped: %s",
                    at,
                    queue_id,
                    self._topic,
                    error,
                )
                continue
            if record.properties.get(TAGS) == "ck":
                if at < end:  # Apache writes a check point again, with the same key, if it could not copy a message
                    known = points.setdefault(note.key, (note, []))[1]
                    known += [offset for offset in note.unacked if offset not in known]
            elif note.key in points:
                offsets = points[note.key][1]
                offsets[:] = [offset for offset in offsets if offset != note.ack and offset not in (note.acks or ())]
        return [one for one in points.values() if one[1]]

    async def _read(self, topic: str, queue_id: int, offset: int) -> StoredMessage | None:
        """Read a message of any queue. None if the record is gone, or cannot be decoded. It waits for a repair."""

        def read() -> bytes | None:
            index = self._store.queue(topic, queue_id)  # the topic may have been deleted, or the log may have lost its end
            return None if index is None or not 0 <= offset < index.max_offset else record_at(self._store, topic, queue_id, offset)

        record = await loaded(self._store.disk, read)
        try:
            return None if record is None else decode_record(record)
        except CorruptRecord as error:
            logger.error(
                "a popped message may not be delivered again, because record %d in queue %d of %s is damaged: %s",
                offset,
                queue_id,
                topic,
                error,
            )
            return None

    async def _copy(self, point: Note, offset: int) -> None:
        """Copy the message at `offset` of a check point to its group's retry topic, and commit the copy."""
        broker = self._broker
        group = point.group
        topic = point.topic
        if broker.groups.get(group) is None and not broker.offsets.queues_of(group, topic):
            return  # the group was deleted
        if (message := await self._read(topic, point.queue_id, offset)) is None:
            return
        while self._store.paused is not None:  # the retry topic may be under deletion
            await self._store.paused()
        retries = Place(group, topic if topic.startswith(RETRY_PREFIX) else real_topic(topic, group, RETRY_V1), 0)
        if broker.offsets.query(*retries) is None and not broker.offsets.commit(*retries, 0):
            raise DiskFull("there is no room for more consumer offsets")
        broker.topics.create(retries.topic, 1)
        own = broker.put_hooks.without(message.properties)
        times = message.reconsume_times if point.free else message.reconsume_times + 1
        try:
            broker.put(PutRequest.copy_of(message, retries.topic, 0, own, reconsume_times=times))
        except MessageIllegal as error:
            logger.error(
                "message %d in queue %d of %s cannot be delivered again to consumer group %s, so this retry is dropped: %s",
                offset,
                point.queue_id,
                topic,
                group,
                error,
            )
            return
        await broker.commit()
