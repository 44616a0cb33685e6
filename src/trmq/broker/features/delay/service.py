"""Delayed delivery: 18 levels, each a queue of SCHEDULE_TOPIC_XXXX in the order of delivery.

A message with a DELAY property waits in the schedule topic, queue `level - 1`. Its consume-queue unit carries the time of
delivery instead of a tags code. A level has one delay and store times hardly ever go back, so its queue is sorted by time: only the head
matters. A `DelayWorker` delivers.

delayOffset.json is durable only after the copies that it counts (`metadata`). After a power loss, a copy that was not durable is delivered
again (P-DLY-3). The price is duplicates from at most one interval of the file.

**Never early (P-DLY-1).** A message is due when the group's clock says so (`log.base.clock`). It is also due when its full delay has passed
on the monotonic clock since this process first saw it. Both rules matter only if the wall clock is set. If it is set ahead in a group, all
messages would be due at once. If it is set back, Apache delivers at once, and waiting for it could take years.

**A level that was removed from the configuration** takes no messages. Its waiting messages are delivered at the times in their units. Its
offset stays in the file, so nothing is delivered twice if the level comes back.

Source: ref:store#10, ref:client#8; `ScheduleMessageService`, `HookUtils#handleScheduleMessage`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import trio
from msgspec import UNSET

from trmq.broker.base.queue_unit import QueueUnit
from trmq.broker.base.version import next_version
from trmq.broker.features.feature import BrokerServices, Feature
from trmq.broker.services.write.put_hooks import PutRequest, RealTopics
from trmq.common.record import FIXED_SIZE, decode_record, record_size
from trmq.errors import DiskFull, MessageIllegal, RemoteProtocolError
from trmq.log.base.dispatch import level_of
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import Scanned
from trmq.message import DELAY, HOST_V6_SIZE, REAL_TOPIC, SCHEDULE_TOPIC, TIMERS, TRANSACTION_MASK, StoredMessage, encode_properties
from trmq.runtime.signals import paced
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.group import DelayOffsetWrapper
from trmq.wire.bodies.route import DataVersion
from trmq.wire.codes import ResponseCode

from .delay_level import Level
from .safe_progress import SafeProgress
from .worker import DelayWorker

PATH = "config/delayOffset.json"
LEVEL_BITS = 16
"""The low bits of `source_field`, which hold the level."""


class DelayService(Feature):
    """Delayed delivery of one broker. Call `load` before `start`."""

    topic = SCHEDULE_TOPIC
    properties = frozenset({DELAY})

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        service = self._service = broker.store_service
        self._store = broker.store
        self._levels_ms = broker.store.config.delay_levels_ms
        self._real_topics = RealTopics(broker.topics, broker.deleted, broker.put_as_it_is)
        self.worker = DelayWorker(
            self.handle,
            service,
            broker.commit,
            save=lambda: broker.metadata.mark(PATH),
            save_after_s=lambda: broker.config.flush_delay_offset_interval / 1000,
        )
        self.worker.levels.update((queue_id, Level(queue_id + 1, delay)) for queue_id, delay in enumerate(self._levels_ms))
        self.safe = SafeProgress(broker.store, self.worker)
        self.version = DataVersion(counter=0, state_version=0, timestamp=service.host.wall_ms())

    @property
    def levels(self) -> list[Level]:
        return list(self.worker.levels.values())

    def level(self, number: int) -> Level:
        """The level of this number, also if it was removed from the configuration."""
        if number - 1 not in self.worker.levels:
            self.worker.levels[number - 1] = Level(number, max(self._levels_ms), retired=True)
        return self.worker.levels[number - 1]

    # --- into the schedule topic

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        """Return the message for the schedule topic, or None if it asks for no delay level.

        Raises `MessageIllegal` for a message that no segment could hold under its own topic.
        """
        level = self._asked_level(request)
        if not level:
            return None
        self._store.look_at_clock()
        kept = {name: value for name, value in request.properties.items() if name not in TIMERS}
        moved = request.via(SCHEDULE_TOPIC, level - 1, kept | {DELAY: str(level)})
        self._store.log.must_fit(
            record_size(
                len(request.body), len(request.topic.encode()), len(encode_properties(moved.properties)), HOST_V6_SIZE, HOST_V6_SIZE
            )
        )
        return moved

    def _asked_level(self, request: PutRequest) -> int:
        """The level of its DELAY property, 0 for none. Raises `RemoteProtocolError` if that is no number in a new message."""
        text = request.properties.get(DELAY)
        try:
            return level_of(int(text or 0), len(self._levels_ms))
        except ValueError:
            if request.again:  # the disk has damaged it, and its producer cannot be told
                return 0
            complaint = f"property {DELAY}={text!r} must be a delay level, 1 to {len(self._levels_ms)}"
            raise RemoteProtocolError(complaint, ResponseCode.MESSAGE_ILLEGAL) from None

    def arrived(self, queue_id: int, max_offset: int) -> None:
        """Messages have reached a queue of the schedule topic."""
        if (level := self.worker.levels.get(queue_id)) is not None:
            level.note(max_offset, trio.current_time())
            self.worker.arrived(queue_id, max_offset)

    # --- out of the schedule topic

    async def run(self) -> None:
        self.worker.fit_to_queues()
        for level in self.levels:
            level.restart(trio.current_time())
        await self.worker.run()

    def needed_from(self) -> int:
        return self.worker.needed_from()

    def handle(self, level: Level, unit: QueueUnit, message: StoredMessage) -> None:
        """Deliver a due message: append its copy to its real topic. Raises `MessageIllegal` or `DiskFull`.

        The copy keeps all properties, as with Apache: consumers read its level in DELAY. So it must pass no put hook.
        """
        if not self._store.may_deliver:
            if unit.phy >= self._store.deliver_below:
                raise DiskFull("the disk is too full for the delivery of delayed messages")
            self._store.delivered_oldest_at = trio.current_time()
        source = source_field(level.number, unit.offset)
        sys_flag = message.sys_flag & ~TRANSACTION_MASK  # or `source` would be read as the place of a half message
        is_delivered = self._real_topics.deliver(message, message.properties, prepared_offset=source, sys_flag=sys_flag)
        if not is_delivered and not self._real_topics.was_deleted(message):
            raise MessageIllegal("its properties contain no valid destination topic and queue")

    # --- the file

    def load(self, data: bytes | None) -> None:
        """Load the file's text (None if there is no file), and fit the offsets to the queues."""
        offsets = self._take(DelayOffsetWrapper() if data is None else decode_body(data, DelayOffsetWrapper))
        self._find_retired_levels()
        for level in self.levels:
            level.offset = level.stored = offsets.get(level.number, 0)
        self.worker.fit_to_queues()

    def replace(self, data: bytes) -> None:
        """Copy the master's delay progress. Raises `RemoteProtocolError`."""
        for number, offset in self._take(decode_body(data, DelayOffsetWrapper)).items():
            if number > 0:
                self.level(number).offset = offset

    def _take(self, found: DelayOffsetWrapper) -> Mapping[int, int]:
        """Load the version and the skipped messages. Returns the offsets by level."""
        self.version = found.data_version or self.version
        self.worker.skipped.replace((self.level(number).queue_id, offset) for number, offset in found.owed or () if number > 0)
        return found.offset_table

    def fit_to_queues(self) -> None:
        """Bring each level's offset into the range of its queue. `moved` then tells whether the file has to be written."""
        self._find_retired_levels()
        self.worker.fit_to_queues()

    def _find_retired_levels(self) -> None:
        """Create a level for each queue of the schedule topic that has none in the configuration."""
        for topic, queue_id in self._store.queues():
            if topic == SCHEDULE_TOPIC:
                self.level(queue_id + 1)

    async def truncating(self, at: int, tail: Iterable[Scanned]) -> None:
        """Lower the offsets, so that the messages whose copies are in the tail are delivered again."""
        if any(level.offset for level in self.levels):
            await self._lower_offsets(at, tail)
        self.broker.metadata.mark(PATH)

    async def _lower_offsets(self, at: int, tail: Iterable[Scanned]) -> None:
        """Lower each level's offset to its first message that has a copy in the tail, which begins at log offset `at`.

        No member can repair a diverged tail. So each level also goes back by as many copies as the tail's damaged bytes can hold.
        """
        log = self._store.log
        damaged_bytes = 0
        sound_end = at
        async for record in paced(tail):
            if not log.checked.begins_sound(record.phy):
                continue
            damaged_bytes += _damaged_bytes(log, sound_end, record.phy)
            sound_end = record.phy + record.size
            if (source := source_of(log, record)) is not None:
                level = self.level(source[0])
                level.offset = min(source[1], level.offset)
        damaged_bytes += _damaged_bytes(log, sound_end, log.max_phy)
        for level in self.levels:
            level.offset = max(0, level.offset - damaged_bytes // FIXED_SIZE)

    def text(self) -> bytes:
        """The delay progress, in Apache's format."""
        offsets = {level.number: level.offset for level in self.levels}
        skipped = [(queue_id + 1, offset) for queue_id, offset in self.worker.skipped.places()]
        return encode_body(DelayOffsetWrapper(data_version=self.version, offset_table=offsets, owed=skipped or UNSET))

    @property
    def moved(self) -> bool:
        """Whether an offset differs from the one in the file."""
        return any(level.stored != level.offset for level in self.levels)

    def encode(self) -> Iterator[bytes]:
        """The text for the file, with a new version if an offset has moved."""
        if self.moved:
            self.version = next_version(self.version, self._service.host.wall_ms())
        for level in self.levels:
            level.stored = level.offset
        yield self.text()

    def report(self) -> dict[str, str]:
        """`scheduleMessageOffset_<level>` = "delivered,max", as GET_BROKER_RUNTIME_INFO shows it."""
        return {f"scheduleMessageOffset_{level.number}": f"{level.offset},{level.end}" for level in self.levels}


def _damaged_bytes(log: CommitLog, start: int, end: int) -> int:
    """The size of a range of the log without a sound record, less the blank with which it may begin."""
    if start < end and log.checked.begins_sound(start):
        start += log.segment_size - start % log.segment_size
    return max(0, end - start)


def source_field(level: int, offset: int) -> int:
    """The `prepared_offset` of a delivered copy: the original's level and queue offset. Otherwise only transactions use that field."""
    return offset << LEVEL_BITS | level


def source_of(log: CommitLog, record: Scanned) -> tuple[int, int] | None:
    """The level and queue offset of the original, or None if this record is not a delivered copy."""
    if record.topic == SCHEDULE_TOPIC or record.sys_flag & TRANSACTION_MASK or REAL_TOPIC.encode() not in record.properties:
        return None
    view = log.checked.record(record.phy, record.size)
    source = 0 if view is None else decode_record(view, check_crc=False).prepared_offset
    return (source & (1 << LEVEL_BITS) - 1, source >> LEVEL_BITS) if source else None
