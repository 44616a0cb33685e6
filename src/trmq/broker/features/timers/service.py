"""`TimerService`: accepts timers (scheduled messages) into the timer queue, and runs the master's task that delivers them.

Its put hook redirects a send with a delivery time into the timer queue. Its task reads that queue into `Pending`, and drives a `Worker`,
which delivers and rolls the timers. It also tells retention which part of the log the pending timers need.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from trmq import kernel
from trmq.broker.base.census import Census
from trmq.broker.features.feature import FEW_RECORDS, BrokerServices, Feature
from trmq.broker.services.stats import TIMER_DEQUEUE_NUMS, TIMER_ENQUEUE_NUMS, Event
from trmq.broker.services.write.put_hooks import PutRequest, RealTopics
from trmq.common.record import record_size
from trmq.errors import LogError, MessageIllegal, OffsetOutOfRange, RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log import Put
from trmq.log.base.clock import stamp_ms
from trmq.log.base.cold_reads import loaded, read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNIT_SIZE, UNUSABLE
from trmq.log.base.retention import Pressure, may_deliver_oldest
from trmq.log.base.timer_code import SLOT_MS_MAX
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.message import (
    HOST_V6_SIZE,
    MOVED_FROM,
    PROPERTIES_BYTES_MAX,
    START_DELIVER_TIME,
    TIMER_DEL_UNIQKEY,
    TIMER_DELIVER_MS,
    TIMER_OUT_MS,
    TIMER_TOPIC,
    TIMERS,
    StoredMessage,
    encode_properties,
)
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.codes import ResponseCode
from trmq.wire.recall import RecallHandle, clock_ahead_ms
from trmq.wire.same_message import with_start_time

from .admission import QUEUE, checked_ms, slot_ms, timer_request
from .pending import Pending
from .queue import PROGRESS_QUEUE, TimerQueue, decoded
from .rolled_copies import PRIVATE
from .wheel import Checkpoint
from .worker import BATCH_MAX, TimerSink, Worker

if TYPE_CHECKING:
    from trmq._kernel import TimerRules

TICK_S = 0.02
"""The worker sleeps at least this long, so that timers with close times share one commit."""
TICKS_MAX = 5
"""The longest pause between two batches, in ticks. It must stay well below the half second of P-TMR-2."""
SLEEP_MAX_S = 60.0
"""While timers wait, the worker wakes at least this often, because the group's clock may drift against Trio's."""
COPY_S = 2.0
"""How long one round of retention waits for the copies of a file's timers. The copying goes on afterwards."""
FLUSH_S = 60.0
"""How long retention waits for the flush of the copies."""
SAMPLED_RECORDS = 64
RECORDS_OF_A_KEY = 16
"""A recall's search in the key index reads at most this many records."""
ROLL_BYTES = 32
"""Room in the properties for TIMER_ROLL_TIMES."""

BORN_AGO_MS_MAX = 60_000
"""A producer whose clock agrees sends a message within this time of its birth."""


def _rest_s(delivered: int) -> float:
    """How long the worker sleeps at least, after it has delivered this many timers since its last sleep.

    A batch costs much more than a timer: it has a progress record, a commit and a frame to each slave. So each delivered timer adds one
    tick to the sleep, and a steady stream is delivered in fewer batches. If the batches are full anyway, a longer sleep would save nothing.
    """
    return TICK_S * min(delivered, TICKS_MAX) if 0 < delivered < BATCH_MAX else TICK_S


class TimerService(Feature):
    """The feature of timers. It lives as long as the open store, and only a working master delivers.

    The log has all durable state. Each call of `run` builds `pending` from the log again.
    """

    topic = TIMER_TOPIC
    properties = frozenset({*TIMERS, START_DELIVER_TIME})
    private_properties = PRIVATE

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self._service = broker.store_service
        self._store = broker.store
        self._queue = TimerQueue(broker.store)
        real_topics = RealTopics(broker.topics, broker.deleted, self._deliver)
        self.outlet = TimerSink(real_topics, self._deliver_plain, broker.put, broker.commit)
        broker.stats.totals[TIMER_ENQUEUE_NUMS, TIMER_TOPIC] = lambda: self.admitted
        broker.stats.totals[TIMER_DEQUEUE_NUMS, TIMER_TOPIC] = lambda: self.outlet.delivered
        self.pending: Pending | None = None
        """The timers that are not done. None on a slave, and while a new master reads the timer queue."""
        self.census = Census(broker.store, broker.deleted)
        """The census of the timers, and of the messages with a delay level."""
        self.admitted = 0
        """How many timers and recalls this service has accepted."""
        self._clock = broker.store_service.clock
        self._wake = Signal()
        self._roll_below = 0
        """The worker is asked to roll the pending records below this log offset."""
        self._asked_at = 0.0
        """When retention last called `copied_out`."""
        self._holds_up = False
        """Retention waits for copies."""
        self._record_size = 0
        self._lap = 0, -1
        """The log's end and the number of deliveries when this master last began to roll all timers once."""
        """The mean size of the newest timers, as of the last time that retention wanted copies."""
        self._progressed = Signal()
        """Set when a progress record is dispatched."""
        self._scans = Broadcast()
        """Notified whenever `pending` has read the timer queue to its end."""

    def _deliver(self, request: PutRequest) -> Put:
        """Append a due timer to its real topic, and count it in the statistics."""
        put = self.broker.put(request)
        self.broker.stats.note(Event.TIMER_DUE, request.topic)
        return put

    def _deliver_plain(self, records: bytes, at: int) -> int:
        """Let the kernel append due timers to their real topics. The first begins at byte `at` of `records`.

        Returns how many the kernel has taken. 0 leaves the next timer to Python.
        """
        writer = self.broker.round.require().kernel_writer
        if writer is None or (target := writer.target()) is None:
            return 0
        _, _, units, _, ends, _ = encoded = kernel.native.deliver_timers(records, at, target)
        if ends:
            writer.append(encoded)
        if self.broker.stats.requests is not None:
            for queue, _, _, _, some in units:
                self.broker.stats.note(Event.TIMER_DUE, queue.topic, count=len(some) // UNIT_SIZE)
        return len(ends)

    # --- into the timer queue

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        """Turn a message that asks for a timer into a record of the timer queue. Returns None for any other message.

        Raises `RemoteProtocolError` or `MessageIllegal`.
        """
        if START_DELIVER_TIME in request.properties:
            request = replace(request, properties=with_start_time(request.properties))
        if not request.again and request.born_ms is not None:
            self.check_date(request.properties, request.born_ms)
        moved = timer_request(request, self.broker.config, self.broker.now_ms())
        if moved is not None:
            self.admit(moved, len(request.topic), 1)
            self.broker.stats.note(Event.TIMER_SET, request.topic, int(moved.properties[TIMER_OUT_MS]))
        return moved

    def check_date(self, properties: Mapping[str, str], born_ms: int) -> None:
        """Refuse a timer with a date if this broker's clock is in doubt, and would deliver it earlier than the producer expects.

        After a reboot, the wall clock shows an outage of `doubt.ms` that no other clock has confirmed. Raises `RemoteProtocolError`.
        """
        if (doubt := self._clock.doubt) is None or TIMER_OUT_MS in properties or TIMER_DELIVER_MS not in properties:
            return
        now_ms = self.broker.now_ms()
        date_ms = checked_ms(properties, self.broker.config, now_ms)
        # The date is in the future by the producer's clock, and also by this broker's clock without the outage.
        may_lie_ahead = date_ms > max(born_ms, now_ms - doubt.ms) + SLOT_MS_MAX
        # The producer's clock is behind by no more than the outage, so this broker's clock may be the wrong one. A drain's copy
        # (MOVED_FROM) shows nothing of that: it keeps its old born time, and the drain has compared the clocks.
        producer_denies_outage = MOVED_FROM not in properties and BORN_AGO_MS_MAX < now_ms - born_ms <= doubt.ms + BORN_AGO_MS_MAX
        if may_lie_ahead and (date_ms < now_ms or producer_denies_outage):
            complaint = (
                "the scheduled message is refused, because this broker's clock is ahead of the producer's, and has not been confirmed by "
                "another broker or a time server since a reboot: check the clocks of both machines, and send the scheduled message again"
            )
            raise RemoteProtocolError(complaint, ResponseCode.SERVICE_NOT_AVAILABLE)

    def admit(self, request: PutRequest, topic_size: int, share: int) -> None:
        """Check that the timer queue can take this record, and count it. Raises like `admit_size`.

        `topic_size` is the length of the real topic's name. The record is refused if `share` times timerPendingMax records are pending. A
        message that was accepted before (`request.again`) has no such limit.
        """
        self.admit_size(len(request.body), topic_size, len(encode_properties(request.properties)), inf if request.again else share)

    def admit_size(self, body_size: int, topic_size: int, properties_size: int, share: float = 1) -> None:
        """`admit` for a record of which only the sizes are given.

        Raises `MessageIllegal` if the record or its rolled copy would be too large, `RemoteProtocolError` if too many timers are pending,
        or `WouldBlock`.
        """
        size = properties_size + ROLL_BYTES
        if size > PROPERTIES_BYTES_MAX:
            raise MessageIllegal(
                f"the properties of a scheduled message would have {size} bytes, at most {PROPERTIES_BYTES_MAX} can be stored"
            )
        self._store.log.must_fit(record_size(body_size, max(topic_size, len(TIMER_TOPIC)), size, HOST_V6_SIZE, HOST_V6_SIZE))
        config = self.broker.config
        offset = self._store.open_queue_nowait(TIMER_TOPIC, QUEUE).next_offset
        limit = config.timer_pending_max
        if (count := self._count_before(offset, limit)) >= limit * share:
            complaint = (
                f"timer message is under flow control, {count} scheduled messages are pending: send it later, or raise timerPendingMax"
            )
            raise RemoteProtocolError(complaint, ResponseCode.SYSTEM_ERROR)
        # A delay counts from the record's store time. An old store time would shorten it.
        self._store.look_at_clock()
        self.admitted += 1

    def _count_before(self, offset: int, limit: int) -> int:
        """How many records are pending when the next one gets this queue offset.

        Returns 0 if they are surely fewer than `limit`, and also while `pending` is unknown.
        """
        return 0 if self.pending is None or offset < limit else len(self.pending) + offset - self.pending.scanned

    def rules_for_run(self, count: int) -> TimerRules | None:
        """Prepare for at most `count` timers that the kernel encodes now.

        Returns the length of a slot and the longest delay, both in ms, and the broker's name. None leaves the timers to Python and `admit`.
        """
        config = self.broker.config
        queue = self._store.opened_queue((TIMER_TOPIC, QUEUE))
        if queue is None or not config.timer_wheel_enable or self._clock.doubt:
            return None
        if self._count_before(queue.next_offset + count, config.timer_pending_max) >= config.timer_pending_max:
            return None
        try:
            self._store.look_at_clock()
        except (LogError, WouldBlock):
            return None
        return config.timer_slot_ms, config.timer_max_delay_sec * 1000, config.broker_name.encode()

    def note_admitted(self, timers: Sequence[tuple[str, int]]) -> None:
        """Count the timers that the kernel has appended. Each pair has the real topic and TIMER_OUT_MS."""
        self.admitted += len(timers)
        if self.broker.stats.requests is not None:
            for topic, out_ms in timers:
                self.broker.stats.note(Event.TIMER_SET, topic, out_ms)

    def time_left_ms(self, handle: RecallHandle) -> int:
        """For how long this timer can still be recalled. Raises `WouldBlock`.

        A timer waits by the clock of its era, which differs from the group's clock after a correction.
        """
        clock = self._clock
        pending = self.pending
        left_ms = handle.out_ms + 1 - stamp_ms(self.broker.now_ms(), self._store.last_store_ms)
        # How far the clock of each era may be ahead of the group's clock.
        leads = {0, *(clock.lead_ms(step.phy - 1) for step in clock.steps)}
        leads.update(() if pending is None else map(pending.eras.lead_ms, pending.timers))
        # If all clocks agree, the timer's era does not matter. If its record is not found, the clock that is furthest ahead counts.
        if leads == {0} or (timer := read_nowait(self._store.disk, partial(self._newest_record, handle))) is None:
            return left_ms - max(leads)
        offset = timer.queue_offset
        if pending is None or offset >= pending.scanned:
            return handle.out_ms + 1 - clock.now_at(timer.phy_offset, clock_ahead_ms(timer))
        return handle.out_ms + 1 - pending.eras.now_ms(pending.eras.at(offset, offset + 1)[0]) if pending.has(offset) else 0

    def _newest_record(self, handle: RecallHandle) -> StoredMessage | None:
        """The newest record of this timer in the timer queue. None if one step of a search in the key index does not find it."""
        search = self._store.search(TIMER_TOPIC, handle.unique_key, RECORDS_OF_A_KEY, 0, 1 << 62)
        search.step()
        found = (one for one in map(decoded, search.found) if one is not None and TIMER_DEL_UNIQKEY not in one.properties)
        return next((one for one in found if one.properties[TIMER_OUT_MS] == str(handle.out_ms)), None)

    def clock_changed(self) -> None:
        self._wake.set()

    def arrived(self, queue_id: int, max_offset: int) -> None:
        if queue_id == QUEUE or self.pending is None:
            self._wake.set()
        if queue_id == PROGRESS_QUEUE:
            self._progressed.set()

    # --- out of the timer queue

    def start(self, nursery: trio.Nursery) -> None:
        self._roll_below = 0
        super().start(nursery)

    async def run(self) -> None:
        self.census = Census(self._store, self.broker.deleted)
        try:
            await self._work()
        finally:
            self.pending = None

    async def _work(self) -> None:
        """Read the pending timers from the log, and then deliver them until cancelled."""
        # This master stores its own timers from this queue offset on. They begin a new era.
        own_from = await loaded(self._store.disk, self._queue.next_offset)
        await self._dispatched(PROGRESS_QUEUE)
        await self._dispatched(QUEUE)
        # No timer was ever stored, so there is nothing to read until the first one comes.
        while not self._queue.next_offset():
            await self._wake.wait()
        await self.give_head_start(await loaded(self._store.disk, partial(self._to_scan, own_from)))
        pending, from_apache = await self._queue.load(self._clock, own_from)
        worker = Worker(self._service, pending, self.outlet)
        if from_apache:
            # Apache's progress is in a file, and slaves have only the log. So write it into a progress record.
            await worker.write([])
        self.pending = pending
        delivered_before = self.outlet.delivered
        while True:
            known_at = trio.current_time()
            # A recall that was accepted by now may still wait for the flush or the slaves. Its timer must not be delivered meanwhile.
            await self._dispatched(QUEUE)
            self._wake.clear()
            await self._queue.scan(pending)
            self._scans.notify_all()
            worker.roll_below = self._roll_below
            # While the disk is too full for deliveries, the worker writes only if retention waits for its copies to free space.
            if self._store.may_deliver:
                wake_at = await worker.step(known_at)
            else:
                wake_at = min(await worker.roll_only() if self._holds_up else inf, known_at + SPACE_RETRY_S)
            if wake_at <= known_at:
                await trio.lowlevel.checkpoint()
                continue
            await trio.sleep(_rest_s(self.outlet.delivered - delivered_before))
            delivered_before = self.outlet.delivered
            with trio.move_on_at(min(wake_at, known_at + SLEEP_MAX_S) if wake_at < inf else inf):
                await self._wake.wait()

    def _to_scan(self, end: int) -> int:
        """An upper bound of the records below this queue offset that a new master must read."""
        return end if end <= FEW_RECORDS else end - self._queue.last_progress()[0].floor

    async def _dispatched(self, queue_id: int) -> None:
        """Wait until the queue shows all records that were appended so far."""
        end = await loaded(self._store.disk, partial(self._queue.next_offset, queue_id))
        while self._queue.span(queue_id).stop < min(end, self._queue.next_offset(queue_id)):
            with trio.move_on_after(SPACE_RETRY_S):  # a full disk takes records back, and then nothing arrives
                await self._wake.wait()

    # --- for retention, Apache's slaves and operators

    async def scanned(self, wait_s: float) -> bool:
        """Wait until `pending` has the timers that the queue shows now.

        Returns False if this broker does not work as the master, or if it has not loaded `pending` within `wait_s`.
        """
        self.end_head_start()
        end = self._queue.span().stop
        with trio.move_on_after(wait_s):
            while self.working and (0 if self.pending is None else self.pending.scanned) < end:
                await self._scans.wait()
            return self.working
        return self.pending is not None

    def needed_from(self) -> int:
        """The log offset of the oldest record that is not done, or the log's end. Retention keeps the log from there on."""
        return self._needed_from(self.pending)

    def _needed_from(self, pending: Pending | None) -> int:
        """`needed_from` by the progress in `pending`. With None, by the last progress record that is dispatched.

        Returns 0 if the timer queue cannot be read, so that retention keeps the whole log.
        """
        with suppress(Damaged, *UNUSABLE):
            index = self._store.queue(TIMER_TOPIC, QUEUE)
            if index is None or index.min_offset == index.max_offset:
                return self._store.max_phy
            if pending is not None:
                floor = pending.progress.floor
                owed = pending.progress.owed
            else:
                progress, apache = self._queue.last_progress()
                if apache is not None and self.broker.config.is_slave:
                    return self._store.max_phy  # Apache's master rolls its timers in time
                floor = progress.floor
                owed = progress.owed
            # The queue's `min_offset` follows a deletion of segments only after the cleaner's round. So search from `min_phy`.
            offset = max(index.find(self._store.min_phy), min([floor, *owed]))
            return next((phy for phy, _, _ in self._queue.units(offset, offset + 1)), self._store.max_phy)
        return 0

    def disk_is_filling(self) -> None:
        """Roll the timers out of the oldest file of the log, because retention may soon want it."""
        if len(self._store.log.segments) > 1 and self._rolls_free_space():
            self.roll(self._store.log.segments[0].end)

    def _rolls_free_space(self) -> bool:
        """Whether the pending timers take at most half of the log. Otherwise a full disk would have them copied round and round.

        But if deliveries pause, nothing else can free space. All timers are then rolled once, which frees the delivered ones among them.
        """
        store = self._store
        size = 0 if self.pending is None else len(self.pending) * self._record_size
        self.fills_the_log = self._service.cleaner.level is Pressure.FORCE and 2 * size > store.max_phy - store.min_phy
        if not self.fills_the_log:
            return True
        if not may_deliver_oldest(store.config, store.disk.usage(store.config.commit_log_path)):
            return False
        lap_end, delivered = self._lap
        if not store.may_deliver and store.min_phy >= lap_end and self.outlet.delivered != delivered:
            self._lap = store.max_phy, self.outlet.delivered
        return not store.may_deliver and store.min_phy < self._lap[0]

    def _measure_record(self) -> None:
        with suppress(Damaged, *UNUSABLE):
            end = self._queue.span().stop
            sizes = [size for _, size, _ in self._queue.units(max(self._queue.span().start, end - SAMPLED_RECORDS), end)]
            self._record_size = sum(sizes) // max(1, len(sizes))

    @property
    def holds_up_retention(self) -> bool:
        """Whether a recent round of the cleaner has waited in vain for the timers of the oldest file to be rolled."""
        return self._holds_up and trio.current_time() < self._asked_at + COPY_S + 2 * self._store.config.clean_interval_s

    async def copied_out(self, end: int) -> bool:
        """Roll the timers below log offset `end`, even if the disk is too full for sends.

        Returns whether retention may delete that part of the log: the copies are committed and durable.
        """
        store = self._store
        self._asked_at = trio.current_time()
        with trio.move_on_after(COPY_S) as waited:
            while await loaded(store.disk, partial(self._needed_from, None)) < end:
                await loaded(store.disk, self._measure_record)
                self._holds_up = self._rolls_free_space()
                if not self._holds_up:
                    return False
                self.roll(end)
                await self._progressed.wait()
        if waited.cancelled_caught:
            return False
        self._holds_up = False
        if self.outlet.rolled:
            # The wait has a limit, because the flush itself may need free space. And a new role may truncate the log meanwhile.
            with trio.move_on_after(FLUSH_S), suppress(OffsetOutOfRange):
                self._service.request_flush(store.confirm)
                await self._service.flushed.reach(store.confirm)
        return True

    def roll(self, below: int) -> None:
        """Ask the worker to copy the pending records below this log offset to the log's end."""
        self._roll_below = below
        self._wake.set()

    def checkpoint(self) -> Checkpoint | None:
        """The progress in the form of Apache's timer checkpoint, which Apache's slaves ask for. None while it is unknown."""
        now_ms = self.broker.now_ms()
        pending = self.pending
        if pending is None:
            return None if self._queue.next_offset() else Checkpoint(slot_ms(now_ms, self.broker.config.timer_slot_ms), 0)
        return Checkpoint(slot_ms(int(min(pending.earliest_ms, now_ms)), self.broker.config.timer_slot_ms), pending.scanned)

    def report(self) -> dict[str, str]:
        """The timers' keys of GET_BROKER_RUNTIME_INFO. Apache has the first three too."""
        pending = self.pending
        outlet = self.outlet
        numbers = {
            "timerReadBehind": 0 if pending is None else int(max(0, self.broker.now_ms() - pending.earliest_ms)) // 1000,
            "timerOffsetBehind": 0 if pending is None else self._queue.span().stop - pending.scanned,
            "timerCongestNum": 0 if pending is None else sum(map(len, pending.timers.values())),
            "timerDeliveredTotal": outlet.delivered,
            "timerCancelledTotal": outlet.cancelled,
            "timerRolledTotal": outlet.rolled,
            "timerLostTotal": outlet.lost,
        }
        waits = {"trmqRetentionWaits": "for the copies of timers"} if self.holds_up_retention else {}
        return {key: str(number) for key, number in numbers.items()} | waits
