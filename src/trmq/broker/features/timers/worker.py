"""`Worker`: delivers the timers that are due, rolls the old ones, and writes the progress. `TimerService` drives it on the master.

A worker changes its `Pending` before it commits the records. If the commit fails, `Pending` no longer agrees with the log. The service then
builds a new `Pending` from the log, and a new worker.

An *agenda* is a `TimerHeap` of (due time, queue offset). A *cancel* is a record that cancels a timer: a recall, or a rolled copy. The
*floor* is the lowest offset of the timer queue that is not done. An *owed* timer is due, but its record is damaged, or its real queue
could not be used.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from math import inf

import attrs
import msgspec
import trio

from trmq.broker.base.master_work import beyond_the_disk_limit, with_room, write_all
from trmq.broker.base.turns import clock_ms
from trmq.broker.services.write.put_hooks import PutRequest, RealTopics
from trmq.errors import DiskFull, MessageIllegal
from trmq.log import StoreService
from trmq.log.base.cold_reads import loaded, read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.timer_code import KIND_BITS, SLOT_MS_MAX, names_a_date, timer_code
from trmq.message import REAL_QID, REAL_TOPIC, TIMER_DEL_UNIQKEY, TIMER_ROLL_TIMES, TIMER_TOPIC, StoredMessage
from trmq.wire.recall import CLOCK_AHEAD, FIRST_OFFSET, first_offset

from .admission import QUEUE
from .eras import Era
from .heap import BLOCK, TimerHeap
from .pending import CANCELS_FOR_MS, Pending
from .queue import OWED_MAX, PROGRESS_QUEUE, TimerQueue, decoded, owe
from .rolled_copies import own_properties, with_remaining_delay

logger = logging.getLogger("trmq.broker")

BATCH_MAX = 128
BATCH_BYTES = 256 << 10

# A timer is rolled at half the log's retention, within these limits. An Apache slave expects the copy of a long timer after a day.
ROLL_AGE_MIN_S = 600.0
ROLL_AGE_MAX_S = 86_000.0

OWED_RETRY_S = 10.0
"""The pause between two attempts to deliver the owed timers."""
OLDEST_FRESH_S = 1.0
"""While deliveries move the floor, the record at the floor is read only this often, unless a roll is near."""
SMALL_STEP_MS = 1000
"""A correction of the clock up to this size is ignored: no timer is copied for it, and no copy gets a clock of its own."""


@attrs.define
class TimerSink:
    """The functions through which a `Worker` appends records, and the counts of what has become of the timers."""

    real_topics: RealTopics
    deliver_plain: Callable[[bytes, int], int]
    """The kernel's `real_topics.deliver`. It gets joined records and the position of the first, and returns how many it has taken."""
    put: Callable[[PutRequest], object]
    commit: Callable[[], Awaitable[None]]
    delivered: int = 0
    cancelled: int = 0
    rolled: int = 0
    lost: int = 0
    """Timers that could not be delivered: the record was gone or unusable, or the topic was deleted."""


class Worker:
    """Works off the timers of one `Pending`, a batch at a time. Each batch is followed by a progress record (see `write`).

    Its methods raise `DiskFull`, `DiskFailed`, or one of `UNUSABLE`.
    """

    def __init__(self, service: StoreService, pending: Pending, outlet: TimerSink) -> None:
        self._service = service
        self._store = service.store
        self._queue = TimerQueue(service.store)
        self._pending = pending
        self._outlet = outlet
        self.roll_below = 0
        """Timers below this log offset are rolled at once, because the disk is filling up."""
        self._oldest = -1, 0, 0
        """The queue offset, log offset and store time of the record at the floor."""
        self._retry_at = self._look_again_at = 0.0

    async def step(self, known_at: float) -> float:
        """Handle one batch of each kind of work. Returns the Trio time at which to call again, or `inf`.

        `Pending` must have all recalls that were accepted up to the Trio time `known_at`.
        """
        pending = self._pending
        wake_at = inf
        for era, agenda in list(pending.timers.items()):
            # Each timer of a batch may become owed. Without room for all in that list, the batch could fail half way.
            if agenda and len(pending.progress.owed) + BATCH_MAX <= OWED_MAX:
                # The era's time at `known_at`. A timer that is due later may have a recall that `Pending` lacks.
                now_ms = pending.eras.now_ms(era) - (clock_ms() - int(known_at * 1000))
                await self._deliver(era, agenda, now_ms)
                if (first := agenda.first()) is not None:
                    wake_at = min(wake_at, known_at + (first[0] - now_ms) / 1000)
        wake_at = min(wake_at, await self._forget_cancels(), await self._retry_owed())
        return min(wake_at, await self.roll_only())

    async def roll_only(self) -> float:
        """The part of `step` that delivers nothing."""
        pending = self._pending
        try:
            wake_at = await self._roll()
        # The rolls wait for the repair, and retention waits for them. The deliveries go on.
        except Damaged:
            wake_at = trio.current_time() + OWED_RETRY_S
        if await self._redate():
            wake_at = -inf
        # Retention waits for the oldest file. It goes by the floor in the log, which is behind the floor in memory.
        holds_up = self.roll_below > self._store.min_phy and pending.floor() != pending.progress.floor
        if holds_up:
            await self.write([])
        pending.forget_eras()
        return wake_at

    # --- delivery

    async def _deliver(self, era: Era, agenda: TimerHeap, now_ms: int) -> None:
        """Deliver one batch of an era's timers that are due at `now_ms`, in the order of their times."""
        due = deque[tuple[int, memoryview]]()
        count = 0
        room = BATCH_BYTES
        last = None
        run_max = BATCH_MAX
        while count < BATCH_MAX and room > 0 and (first := agenda.first()) is not None and first[0] <= now_ms:
            await self._read_cancels(first[0])
            # Take only the timers before the next unread cancel, because that record may cancel a later one.
            cancel = self._pending.unread.first()
            entries = agenda.due(now_ms if cancel is None else min(now_ms, cancel[0] - 1), min(run_max, BATCH_MAX - count))
            offsets = [offset for _, offset in entries]
            records = read_nowait(self._store.disk, partial(self._queue.records, offsets, room))
            del entries[len(records) or 1 :]
            agenda.remove(entries)
            if not records:
                # One of these records is damaged, large, or only on the disk. Read the rest of the batch one by one.
                run_max = 1
                if (record := await self._read_due(first[1])) is not None:
                    records = [record]
            due.extend(zip(offsets, records, strict=False))
            count = count + len(entries)
            room = room - sum(map(len, records))
            last = entries[-1]
        if last is not None:
            self._pending.delivered(era, last)
            await self.write([partial(self._put_due, due)])

    async def _read_due(self, offset: int) -> memoryview | None:
        """The record of a due timer. None if it is gone, and counts as lost, or if its damage lasts, and it is owed."""
        try:
            record = await loaded(self._store.disk, partial(self._queue.record, offset), is_patient=False)
        except Damaged as damaged:
            owe(self._pending, offset, damaged)
            return None
        if record is None:
            self._lose_record(offset)
        return record

    def _put_due(self, due: deque[tuple[int, memoryview]]) -> None:
        """Append due timers to their real topics. `due` has the queue offset and the record of each.

        Each timer leaves `due` when it is appended, so that a call after `WouldBlock` goes on with the rest.
        """
        joined = b"".join([record for _, record in due])
        at = 0
        while due:
            # The kernel does not know which timers are cancelled.
            count = 0 if self._pending.has_cancels else self._outlet.deliver_plain(joined, at)
            self._outlet.delivered += count
            if not count:
                offset, record = due[0]
                if (message := decoded(record)) is None:
                    self._lose_record(offset)
                else:
                    self._append(partial(self._put_real, message))
            for _ in range(count or 1):
                at += len(due.popleft()[1])

    async def _read_cancels(self, until_ms: int) -> None:
        """Read the cancels that are listed up to this time into `Pending`. Skip those whose timers are all done.

        A damaged cancel holds up all later timers until it is repaired, because it may cancel any of them.
        """
        pending = self._pending
        while (entry := pending.unread.pop_until(until_ms)) is not None:
            is_needed = pending.progress.owed or entry[0] + CANCELS_FOR_MS >= pending.earliest_ms
            if is_needed and (message := await self._read(entry[1], is_patient=True)) is not None:
                pending.note_cancel(entry, message)
            if not len(pending.unread) % BATCH_MAX:
                await trio.lowlevel.checkpoint()

    async def _read(self, offset: int, *, is_patient: bool = False) -> StoredMessage | None:
        """The message at this offset of the timer queue. If it is gone or unusable, count it as lost and return None.

        Raises `Damaged` if its damage lasts, unless `is_patient`.
        """
        if (message := await self._queue.read(offset, is_patient=is_patient)) is None:
            self._lose_record(offset)
        return message

    def _lose_record(self, offset: int) -> None:
        self._lose(f"offset {offset} of {TIMER_TOPIC} has expired, was damaged and discarded by an operator, or is not a scheduled message")

    def _lose(self, why: str) -> None:
        """Count a timer that cannot be delivered. Only the 1st, 2nd, 4th, 8th and so on is logged."""
        self._outlet.lost += 1
        if self._outlet.lost.bit_count() == 1:
            logger.error("a scheduled message cannot be delivered: %s (%d so far); it is dropped", why, self._outlet.lost)

    def _put_real(self, message: StoredMessage) -> None:
        """Append a due timer to its real topic, unless it is cancelled.

        The delivered message keeps the timer's properties, as in Apache. Because it has TIMER_OUT_MS, no put hook makes it a timer again.
        """
        outlet = self._outlet
        if self._pending.is_cancelled(message):
            outlet.cancelled += 1
            return
        try:
            delivered = outlet.real_topics.deliver(message, own_properties(message.properties))
        # The real queue cannot be used now. The batch must still reach its progress record, or each attempt would deliver the earlier
        # timers of the batch again.
        except (DiskFull, *UNUSABLE) as error:
            owe(self._pending, message.queue_offset, error)
        else:
            outlet.delivered += delivered
            if not delivered:
                outlet.lost += 1

    async def _forget_cancels(self) -> float:
        """Drop some of the cancels whose timers are all done. Returns the Trio time at which to call again."""
        pending = self._pending
        firsts = [first[0] for agenda in (pending.read, pending.unread) if (first := agenda.first())]
        if not firsts:
            return inf
        now = trio.current_time()
        now_ms = self._service.clock.now_ms()
        if pending.forget_cancels(now_ms, 8 * BATCH_MAX):
            return now
        if not pending.earliest_ms < now_ms + CANCELS_FOR_MS and pending.floor() != pending.progress.floor:
            # The floor has moved, and no delivery will write a progress record soon. Retention needs that record to go on.
            await self.write([])
        return now + max(CANCELS_FOR_MS, min(firsts) + CANCELS_FOR_MS + 1 - now_ms) / 1000

    async def _retry_owed(self) -> float:
        """Try the owed timers again, at most every `OWED_RETRY_S`. Returns the Trio time of the next attempt.

        A timer whose real queue can be opened is appended to the timer queue once more. A damaged queue stops the broker here.
        """
        owed = self._pending.progress.owed
        if owed and trio.current_time() >= self._retry_at:
            self._retry_at = trio.current_time() + OWED_RETRY_S
            for offset in list(owed):
                await trio.lowlevel.checkpoint()
                try:
                    if (message := await self._read(offset)) is not None:
                        await self._open_real_queue(message)
                except (Damaged, DiskFull):
                    continue
                owed.remove(offset)
                await self.write([] if message is None else [partial(self._put_again, message)])
        return self._retry_at if owed else inf

    async def _open_real_queue(self, message: StoredMessage) -> None:
        """Open the queue that this timer is for, if it exists. Raises the error that keeps the queue from being used."""
        topic = message.properties.get(REAL_TOPIC)
        queue = message.properties.get(REAL_QID, "")
        if topic and queue.isdecimal():
            await loaded(self._store.disk, partial(self._store.find_queue, topic, int(queue)))

    # --- rolling

    async def _roll(self) -> float:
        """Copy a batch of the oldest records to the queue's end, before retention wants their file.

        Returns the Trio time of the next look. Raises `Damaged` if the damage of such a record lasts: then nothing is copied.
        """
        pending = self._pending
        now = trio.current_time()
        if not len(pending):
            return inf
        if self._oldest[0] < pending.progress.floor:
            # `_oldest` is done. Each delivery moves the floor, and reading the new oldest record each time would be costly. That read can
            # wait, because a later record is not rolled sooner, unless a clock was corrected.
            if now < self._look_again_at and self._rolls_in_s(*self._oldest) > OLDEST_FRESH_S:
                return self._look_again_at
            self._oldest = await self._look_at(pending.floor())
            self._look_again_at = now + OLDEST_FRESH_S
        if (wait_s := self._rolls_in_s(*self._oldest)) > 0:
            return now + wait_s
        messages = []
        size = 0
        last = None
        timers = pending.is_timer()
        for offset in pending.oldest()[:BATCH_MAX]:
            self._oldest = await self._look_at(offset)
            if size >= BATCH_BYTES or self._rolls_in_s(*self._oldest) > 0:
                break
            last = offset
            message = await self._read(offset)
            # Copy the recalls, and the pending timers that `_redate` has not copied.
            if message is not None and (TIMER_DEL_UNIQKEY in message.properties or (offset in timers and not self._was_redated(message))):
                messages.append(message)
                size += message.size
        if last is not None:
            pending.rolled(last)
            await self.write([partial(self._put_again, message) for message in messages])
        return now

    def _was_redated(self, timer: StoredMessage) -> bool:
        """Whether `_redate` has copied this timer already.

        It must not be rolled then. The first copy may have been delivered, and nothing would cancel a second one, which lies behind it.
        """
        return timer.queue_offset < self._pending.progress.redated_below and names_a_date(timer.properties)

    async def _look_at(self, offset: int) -> tuple[int, int, int]:
        """The queue offset, log offset and store time of a record, as in `_oldest`. A value that cannot be read is 0."""
        units = await loaded(self._store.disk, partial(self._queue.units, offset, offset + 1))
        return offset, units[0][0] if units else 0, await self._queue.store_ms(offset) or 0

    def _rolls_in_s(self, offset: int, phy: int, store_ms: int) -> float:
        """In how many seconds this record is to be rolled. 0 or less means now."""
        age_s = min(max(self._store.config.reserve_ms / 2000, ROLL_AGE_MIN_S), ROLL_AGE_MAX_S)
        era = self._pending.eras.at(offset, offset + 1)[0]
        # The copies of such timers keep their own clock, and so begin new eras. So they are not rolled for their age, only for a filling
        # disk. With too many eras, they wait until the disk refuses sends.
        if self._has_stepped(era):
            return age_s if phy >= self.roll_below or (self._pending.eras.crowded and self._store.writable) else 0.0
        return 0.0 if phy < self.roll_below else age_s - (self._pending.eras.now_ms(era) - store_ms) / 1000

    def _has_stepped(self, era: Era) -> bool:
        """Whether the era's clock differs from the group's clock by more than `SMALL_STEP_MS`."""
        return abs(self._pending.eras.lead_ms(era)) > SMALL_STEP_MS

    def _prepare_copy(self, message: StoredMessage) -> Mapping[str, str]:
        """Return the properties for a copy that is due at the same moment as this message.

        If the copy gets a clock of its own (`CLOCK_AHEAD`), note that in the progress.
        """
        eras = self._pending.eras
        era, _ = eras.at(message.queue_offset, message.queue_offset + 1)
        own = own_properties(message.properties)
        if self._has_stepped(era):
            # Under the present clock, the copy would be early or late. Its own store time makes it due anywhere in its slot.
            self._pending.progress.own_clocks_below = self._queue.next_offset() + 1
            return {**own, CLOCK_AHEAD: str(eras.lead_ms(era) - (0 if era.ahead_ms else SLOT_MS_MAX))}
        code = timer_code(message.properties, message.store_ms)  # an earlier copy has only the rest of its delay
        if code is None or names_a_date(own):
            return own
        return with_remaining_delay(own, (code >> KIND_BITS) - eras.now_ms(era))

    async def _redate(self) -> bool:
        """After a correction, copy a batch of the timers that name a date, so that they follow the corrected clock.

        Each copy cancels its original. Nothing is copied while the clock is in doubt. Returns whether more may be left.
        """
        pending = self._pending
        progress = self._pending.progress
        last_stepped = max((era.start for era, agenda in pending.timers.items() if agenda and self._has_stepped(era)), default=-1)
        for era, agenda in () if pending.eras.clock.doubt else pending.timers.items():
            end = pending.eras.at(era.start, pending.scanned)[1]
            # The eras before a stepped one are copied too. `redated_below` only grows, so a later correction would not return to them.
            if not agenda or progress.redated_below >= end or era.start > last_stepped:
                continue
            start = max(progress.redated_below, agenda.lowest())
            end = min(end, start + BATCH_MAX, start // BLOCK * BLOCK + BLOCK)
            dated = list[StoredMessage]()
            for offset in sorted(offset for offset in agenda.offsets(start // BLOCK) if start <= offset < end):
                if (message := await self._queue.read(offset)) is not None and names_a_date(message.properties):
                    dated.append(message)
                    if sum(one.size for one in dated) >= BATCH_BYTES:
                        end = offset + 1
                        break
            progress.redated_below = end
            if dated:
                await self.write([partial(self._put_copy, message, own_properties(message.properties)) for message in dated])
            return True
        return False

    def _put_again(self, message: StoredMessage) -> None:
        """Append a copy of this record to the timer queue, due at the same moment."""
        self._put_copy(message, self._prepare_copy(message))

    def _put_copy(self, message: StoredMessage, properties: Mapping[str, str]) -> None:
        """Append a copy with these properties to the timer queue, unless the real topic was deleted.

        The copy also gets the number of its rolls, and the queue offset of the first original.
        """
        if self._outlet.real_topics.was_deleted(message):
            if TIMER_DEL_UNIQKEY not in message.properties:
                self._outlet.lost += 1
            return
        times = message.properties.get(TIMER_ROLL_TIMES, "")
        rolls = {TIMER_ROLL_TIMES: str(int(times) + 1 if times.isdecimal() else 1)}
        self._store.look_at_clock()
        first = {} if (offset := first_offset(message)) is None else {FIRST_OFFSET: str(offset)}
        try:
            self._outlet.put(PutRequest.copy_of(message, TIMER_TOPIC, QUEUE, {**properties, **rolls, **first}))
        except MessageIllegal:  # the properties have no room for the private ones
            self._outlet.put(PutRequest.copy_of(message, TIMER_TOPIC, QUEUE, own_properties({**properties, **rolls})))
        self._outlet.rolled += 1

    # --- the log

    async def write(self, appends: list[Callable[[], None]]) -> None:
        """Call `appends`, and append the progress record that counts their records.

        All go into one commit, unless a blocked write or a full disk comes between. If the broker stops before the progress is stored, the
        next master delivers those timers again.
        """
        lacks_progress = False

        def put_progress() -> None:
            nonlocal lacks_progress
            try:
                self._put_progress()
            except DiskFull:  # the records have filled a log file, and the next one cannot be made
                lacks_progress = True

        await self._commit([*appends, put_progress])
        # The records are committed without their progress. Wait for room here: a new worker would deliver them again.
        if lacks_progress:
            await with_room(partial(self._commit, [self._put_progress]))

    async def _commit(self, appends: list[Callable[[], None]]) -> None:
        """Call `appends` and commit, shielded from cancellation. Then wait for a synchronous flush, and for a key index that lags."""
        # The log must not grow during a transfer of the master's role, or a topic's deletion. `paused` then waits for the end of that.
        # Wait outside the shield, because the pause may end only together with this master's role.
        while self._store.paused is not None:
            await self._store.paused()
        await trio.lowlevel.checkpoint_if_cancelled()
        with trio.CancelScope(shield=True):
            await write_all([partial(self._append, one) for one in appends], self._outlet.commit)
        if self._store.config.sync_flush:
            await self._service.flushed.reach(self._store.max_phy)
        if self._store.keys_behind:  # a burst of timers must not outrun the key index
            await self._service.keys_indexed()

    def _append(self, append: Callable[[], None]) -> None:
        """Call `append`, even if the disk is too full for sends. A record that the store refuses as illegal counts as lost."""
        try:
            with beyond_the_disk_limit(self._store):  # the service has decided that this step may write
                append()
        except MessageIllegal as error:
            self._lose(str(error))

    def _put_progress(self) -> None:
        """Append a record of the present `Progress`, from which the next master goes on. The caller commits it."""
        progress = self._pending.progress
        progress.floor = self._pending.floor()
        progress.eras = self._pending.eras.starts()
        self._outlet.put(PutRequest(TIMER_TOPIC, PROGRESS_QUEUE, msgspec.json.encode(progress), {}))
