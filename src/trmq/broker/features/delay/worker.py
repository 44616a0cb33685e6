"""`DelayWorker`: reads the queues of the schedule topic in order, has each due message delivered, and saves its progress.

Each delay level has one queue. Its *head* is the next message to deliver, and the tag code of a unit is the message's due time (ms).
In this file, a *round* is one pass over all levels, with one batch of each and one commit.

* One task delivers. It sleeps until the earliest head is due, or until a message reaches an empty queue. Nothing polls.
* A level's offset moves only after the commit of all that was appended for its messages. After a crash or a full disk a message may be
  handled again, but none is left out.
* A record that is gone (expired or given up) is passed over. A damaged one holds up its own level until it is repaired.
* A full disk stops the work until there is room. An index that cannot be used stops the broker (`reading_rule`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf

import trio

from trmq.broker.base.master_work import with_room
from trmq.broker.base.queue_unit import QueueUnit, unit_at
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal, Unreadable
from trmq.host import WouldBlock
from trmq.log import StoreService
from trmq.log.base.cold_reads import loaded, read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.message import SCHEDULE_TOPIC, StoredMessage
from trmq.runtime.signals import Signal

from .delay_level import Level
from .skipped import Skipped

logger = logging.getLogger("trmq.broker")

BATCH_MAX = 64
"""Records of one queue that are handled before the commit, after which other tasks get a turn (about a millisecond)."""
BATCH_BYTES = 256 << 10
"""A batch also ends at this size: the log refuses a write that is too large, however often it is tried."""
ROUND_S = 0.005
"""Once a round or one of its batches has taken so long, the rest is left to the next round."""
DAMAGE_RETRY_S = 1.0
"""The pause before a level reads its head again, if no member had a sound copy of that record."""


class DelayWorker:
    """Delivers the messages of all delay levels when they are due. It runs on a master only, and may run again after it was cancelled.

    `deliver` appends the copy of a message, and the worker commits it. If `deliver` raises `MessageIllegal`, the message is dropped. After
    `DiskFull` or `WouldBlock` the worker tries the message again.

    The worker calls `save` `save_after_s()` seconds after an offset has moved. `save` must have the offsets written only when the log is
    durable, as `Metadata.mark` does.
    """

    def __init__(
        self,
        deliver: Callable[[Level, QueueUnit, StoredMessage], None],
        service: StoreService,
        commit: Callable[[], Awaitable[None]],
        save: Callable[[], object],
        save_after_s: Callable[[], float],
    ) -> None:
        self.levels: dict[int, Level] = {}
        """By queue id. `DelayService` adds them."""
        self.skipped = Skipped()
        self.on_moved: Callable[[], None] | None = None
        """Called after a level's offset has moved, or a skipped message was handled."""
        self._deliver = deliver
        self._service = service
        self._store = service.store
        self._commit = commit
        self._save = save
        self._save_after_s = save_after_s
        self._idle: set[int] = set()  # ids of the queues that were found empty
        self._arrival = Signal()
        self._moved = Signal()
        self._first = 0  # position of the level with which the next round begins
        self._blocked: WouldBlock | None = None  # a message that is due waits for the disk, or for room behind a blocked write

    def arrived(self, queue_id: int, max_offset: int) -> None:
        """Wake the worker if this queue was empty. It must be cheap: the store calls this in the middle of a commit."""
        level = self.levels.get(queue_id)
        if level is not None and level.index is None:
            level.index = self._store.queue(SCHEDULE_TOPIC, queue_id)
        if queue_id in self._idle:
            self._idle.discard(queue_id)
            self._arrival.set()

    def fit_to_queues(self) -> None:
        """Bring each level's offset into the range of its queue: after loading the offsets, and after a truncation of the log."""
        self._idle.clear()
        for level in self.levels.values():
            with suppress(*UNUSABLE):  # a slave delivers nothing, and a master tries again in `run`
                self._fit(level)

    def _fit(self, level: Level) -> None:
        level.fit(self._store)
        self.skipped.end_at(level.queue_id, level.offset)

    def needed_from(self) -> int:
        """The log offset of the oldest message that waits, or the log's end. Retention keeps the log from there on."""
        return min([self._store.max_phy, *map(self._needed_from, self.levels.values())])

    def _needed_from(self, level: Level) -> int:
        """`needed_from` for one level, including its skipped messages. 0 keeps the whole log, if the queue cannot be read."""
        queue = level.index
        if not level.usable:
            return 0
        if queue is None or (offset := max(self.skipped.first(level.queue_id, level.offset), queue.min_offset)) >= queue.max_offset:
            return self._store.max_phy
        try:
            return unit_at(queue, offset).phy
        except Unreadable:
            return 0  # the message may be anywhere

    # --- the tasks

    async def run(self) -> None:
        """Deliver messages and save the offsets. Never returns.

        Call `fit_to_queues` first. Raises `DiskFailed`, or one of `UNUSABLE`.
        """
        self._blocked = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(with_room, self._run_rounds)
            nursery.start_soon(self._save_progress)
            nursery.start_soon(self.skipped.run, self._retry)

    async def _save_progress(self) -> None:
        while True:
            await self._moved.wait()
            await trio.sleep(self._save_after_s())
            self._moved.clear()
            self._save()

    async def _run_rounds(self) -> None:
        """Run a round whenever a message may be due. After `DiskFull`, `with_room` calls this again."""
        # A full disk may have refused the last round. Then a queue that this round has marked as empty still has its messages.
        self._idle.clear()
        while True:
            self._arrival.clear()
            wake_at, appended = await self._round()
            await self._wait_for_store(appended)
            with trio.move_on_at(wake_at):
                await self._arrival.wait()

    async def _wait_for_store(self, appended: bool) -> None:
        """Wait after a round, so that the worker appends no faster than the store flushes and indexes. Also wait out a `WouldBlock`."""
        if appended and self._store.config.sync_flush:
            await self._service.flushed.reach(self._store.max_phy)
        if appended and self._store.keys_behind:
            await self._service.keys_indexed()
        blocked = self._blocked
        self._blocked = None
        if blocked is not None:
            await blocked.over()

    # --- when a message is due

    def _wait_until(self, level: Level, unit: QueueUnit) -> float | None:
        """Returns None if the message is due, else the Trio time at which to ask again. Its queue waits with it.

        A message is due when the group's clock reaches its due time. It is also due when it has waited its full delay since this process
        first saw it, whatever that clock says.
        """
        wait_s = self._wait_s(unit)
        now = trio.current_time()
        if wait_s <= 0:
            return None
        if unit.offset != level.offset:
            return now  # commit first, then look at this new head alone
        if now < (latest := level.latest()):
            return min(now + wait_s, latest)
        # The head has waited the level's delay. But it may have been stored when the level had a longer one. Note that, and ask again.
        if level.longer[0] != unit.offset and (record := level.read(self._store, unit)) is not None:
            level.longer = unit.offset, level.longer_s(record, unit.code)
            return now
        return None

    def _skipped_is_due(self, level: Level, unit: QueueUnit, record: memoryview, skipped_s: float) -> bool:
        """Whether a message is due that was skipped `skipped_s` seconds ago and can be read now."""
        return self._wait_s(unit) <= 0 or skipped_s >= level.delay_s + level.longer_s(record, unit.code)

    def _wait_s(self, unit: QueueUnit) -> float:
        """How long the message has to wait by the group's clock."""
        return (unit.code - self._service.clock.now_at(unit.phy)) / 1000

    def clock_changed(self) -> None:
        """Have the due times looked at again, because the group's clock has changed."""
        self._arrival.set()

    # --- one round

    async def _round(self) -> tuple[float, bool]:
        """Handle and commit one batch of each queue. Returns the Trio time of the next round, and whether an offset has moved.

        Raises `DiskFull`. Then no offset has moved.
        """
        wake_at, ends = self._append_batches()
        if ends:
            with trio.CancelScope(shield=True):  # a message whose records are written must not be handled again
                await self._commit()
        for level, end in ends.items():
            level.offset = end
            self._note_progress()
        return wake_at, bool(ends)

    def _append_batches(self) -> tuple[float, dict[Level, int]]:
        """Append the due messages of each level, without a commit.

        Returns the Trio time of the next round, and the queue offset after each level's batch.
        """
        wake_at = inf
        until = trio.current_time() + ROUND_S
        levels = list(self.levels.values())
        ends: dict[Level, int] = {}
        for level in levels[self._first :] + levels[: self._first]:
            if level.queue_id in self._idle:
                continue
            # The round's time is used up. The next round begins with this level, so that busy levels cannot starve the others.
            if ends and trio.current_time() > until:
                self._first = levels.index(level)
                return until, ends
            wake_at = min(wake_at, self._try_queue(level, ends))
        return wake_at, ends

    def _try_queue(self, level: Level, ends: dict[Level, int]) -> float:
        """Append a batch as far as the disk allows, and note its end in `ends`. Returns the Trio time of the next look at this queue."""
        try:
            if not level.usable:
                self._fit(level)
            if level.index is None or level.offset >= level.index.min_offset:
                return self._fill(level, ends)
            ends[level] = level.index.min_offset  # those before it expired while the broker was down
        except WouldBlock as blocked:
            self._blocked = blocked
        except DiskFull:
            return trio.current_time() + SPACE_RETRY_S
        except Damaged:
            return trio.current_time() + DAMAGE_RETRY_S
        return trio.current_time()

    def _fill(self, level: Level, ends: dict[Level, int]) -> float:
        """Append the due messages of one level, up to the limits of a batch. Returns the Trio time of the next look at this queue.

        `ends` is updated after each message, so it is also right after an exception.
        """
        queue = level.index
        room = BATCH_BYTES
        until = trio.current_time() + ROUND_S
        for offset in range(level.offset, level.offset + BATCH_MAX):
            if queue is None or offset >= queue.max_offset:
                self._idle.add(level.queue_id)
                return inf
            unit = read_nowait(self._store.disk, partial(unit_at, queue, offset))
            if (later := self._wait_until(level, unit)) is not None:
                return later
            self._handle(level, unit, level.read(self._store, unit))
            ends[level] = offset + 1
            room -= unit.size
            if room <= 0 or trio.current_time() > until:
                break
        return trio.current_time()

    def _handle(self, level: Level, unit: QueueUnit, record: memoryview | None) -> None:
        """Deliver one message, or drop it if it is gone, cannot be decoded, or is refused. `record` is None if it is gone."""
        if (message := _decoded(record)) is not None:
            try:
                self._deliver(level, unit, message)
            except MessageIllegal as error:
                logger.error("the delayed message at log offset %d cannot be delivered, and is dropped: %s", unit.phy, error)
        elif unit.phy >= self._store.min_phy:  # retention reports the records that it has deleted
            logger.error(
                "the delayed message at log offset %d was damaged and given up (discarded by an operator), or cannot be decoded, and is "
                "dropped: it is never delivered",
                unit.phy,
            )

    def _note_progress(self) -> None:
        self._moved.set()
        if self.on_moved is not None:
            self.on_moved()

    async def _retry(self, queue_id: int, offset: int, skipped_s: float) -> None:
        """Handle a skipped message, if it is due. Raises `DiskFull`, `WouldBlock`, or one of `UNUSABLE`."""
        store = self._store
        level = self.levels[queue_id]
        if not level.usable:
            return
        if level.index is not None and offset >= level.index.min_offset:  # else it has expired
            unit = await loaded(store.disk, partial(unit_at, level.index, offset))
            record = await loaded(store.disk, partial(store.record, unit.phy, unit.size))
            if record is not None and not self._skipped_is_due(level, unit, record, skipped_s):
                return
            self._handle(level, unit, record)
        with trio.CancelScope(shield=True):
            await self._commit()
        self.skipped.remove(queue_id, offset)
        self._note_progress()


def _decoded(record: memoryview | None) -> StoredMessage | None:
    """The message in the record. None if the record is gone, or cannot be decoded."""
    with suppress(CorruptRecord):
        return None if record is None else decode_record(record)
    return None
