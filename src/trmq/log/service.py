"""`StoreService`: the Trio tasks of an open store. `flush_schedule` decides when they sync; `Durability` decides what, and in which order.

    flusher       waits for bytes above `flushed`, then flushes one group. ASYNC_FLUSH lets the group grow for `flush_interval_s`
    dispatcher    dispatches a large backlog, a part in each step of the event loop
    index keeper  writes queues and key index back every 64 MiB, or usually after 5 to 35 s, then moves the checkpoint
    cleaner       applies retention by age and disk usage

**The store stays open when the broker changes its role.** No step writes all queues back.

    master → slave   `drain`, then `save_tail` and `truncate` if the log diverged, then a new `Follower`
    slave → master   `Follower.release`, then `drain`

Source: `GroupCommitService`, `FlushRealTimeService`, `CleanCommitLogService`; ref:store#5, #6.4, #8.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from trmq.errors import DiskFailed, DiskFull, OffsetOutOfRange
from trmq.host import Host
from trmq.log.base.config import StoreConfig
from trmq.log.base.scheduling import Scheduling
from trmq.log.durability.cleaner import Cleaner
from trmq.log.durability.clock_file import ClockFile
from trmq.log.durability.draining import drain, flush_all, settle_writes
from trmq.log.durability.durability import Durability
from trmq.log.durability.flush_schedule import SPACE_RETRY_S, FlushSchedule, WriteBackSchedule
from trmq.log.recovery.recovery import RecoveryReport
from trmq.runtime.nursery import first_cause
from trmq.runtime.signals import Broadcast, Signal
from trmq.runtime.watermark import Watermark

STEP_GRACE_S = 10.0
"""While the store closes, one step of the write-back may take this long."""
TRIO_SCHEDULING = Scheduling(trio.Lock, lambda: trio.CancelScope(shield=True), trio.lowlevel.checkpoint, trio.current_time)


class StoreService:
    """Runs the background tasks of an open store, and offers the operations that wait for the disk.

    Under SYNC_FLUSH, messages become visible only while `run` is running. Call `close` at the end.
    """

    def __init__(self, host: Host, durability: Durability, report: RecoveryReport) -> None:
        self.host = host
        self.durability = durability
        self.store = durability.store
        self.report = report
        self.flushed = Watermark(self.store.max_phy)
        """The log offset up to which the log is synced. Only `truncate` lowers it."""
        self.written = Watermark(self.store.max_phy)
        """The log offset up to which the log is written. Only `truncate` lowers it."""
        self.clock_file = ClockFile(host, self.store)
        self.clock = self.clock_file.clock
        self.store.corrected = self.clock.corrected
        self.store.ages_from = self.clock.ages_from
        self.cleaner = Cleaner(host, durability, self.clock_file, self.written)
        self._flush_now = Signal()
        self._backlog = Signal()
        self._indexing = trio.Lock()
        self.is_flushing = False
        """A flush or a truncation is running. It is not a lock, because taking a free lock costs a task switch."""
        self._flush_done = Broadcast()
        self.on_flush_ended: Callable[[], None] = lambda: None
        """Called when `is_flushing` has become false."""
        self._closed = False
        self._schedule = FlushSchedule(durability, self.written.advance, self._flush_now.set)
        self.request_flush = self._schedule.request
        self.store.on_backlog = self._backlog.set
        durability.on_flushed = self.flushed.advance

    @property
    def config(self) -> StoreConfig:
        return self.store.config

    @property
    def failed(self) -> bool:
        """The disk failed, and nothing may be written any more."""
        return self.durability.failure is not None

    @property
    def durable_flushed(self) -> int:
        """The flush mark that survives a power cut."""
        return self.durability.marks.checkpoints.durable_flushed

    async def save_marks(self) -> None:
        """Make the flush mark durable."""
        await self.durability.marks.save()

    async def settle(self) -> None:
        """Wait for a blocked write, if there is one. Raises `DiskFull` if it failed: then none of its records exists."""
        await settle_writes(self.store)

    # --- flush

    async def flush(self) -> int:
        """Make everything written so far durable and return the mark. Raises `DiskFailed`, which is final."""
        while self.is_flushing:
            await self._flush_done.wait()
        self.durability.raise_if_failed()
        if self.durability.unflushed:
            self.is_flushing = True
            try:
                await self._flush_group()
            finally:
                self._end_flushing()
        return self.flushed.value

    def _end_flushing(self) -> None:
        self.is_flushing = False
        self._flush_done.notify_all()
        self.on_flush_ended()

    async def _flush_group(self) -> None:
        """Sync what is written by now, and record the new flush mark. While the disk is full, the second part is repeated."""
        await trio.lowlevel.checkpoint_if_cancelled()  # a cancelled sync would count as a failure
        group = self.durability.begin_flush()
        await self.durability.sync(group)
        while True:
            try:
                return await self.durability.end_flush(group)
            except DiskFull:
                await trio.sleep(SPACE_RETRY_S)

    async def _flusher(self) -> None:
        """Flush whenever the log has unsynced bytes, after the delay that the schedule asks for."""
        while True:
            try:
                await self.written.reach(self.flushed.value + 1)
            except OffsetOutOfRange:  # the log was truncated
                continue
            if (delay_s := self._schedule.delay_s) is not None:
                with trio.move_on_after(delay_s):
                    await self._flush_now.wait()
                self._flush_now.clear()
            await self.flush()

    # --- indexes

    async def _dispatcher(self) -> None:
        """Dispatch a backlog, one part in each step. A backlog builds up while a slave or the disk holds `confirm` back."""
        store = self.store
        while True:
            await self._backlog.wait()
            await trio.lowlevel.checkpoint()
            store.set_confirm(store.flushed if store.config.sync_flush else store.max_phy)

    async def keys_indexed(self) -> None:
        """Index waiting keys, with pauses, until their number is within the limit."""
        async with self._indexing:
            while self.store.keys_behind:
                self.store.put_keys()
                await trio.lowlevel.checkpoint()

    # --- role changes

    async def drain(self) -> bool:
        """End a role, after its last append: flush and dispatch the log, lift `confirm_limit`, detach a released follower.

        If copied records cannot be dispatched, it returns False, and the store refuses appends. Raises `DiskFailed`."""
        return await drain(self.store, self.flush, trio.lowlevel.checkpoint)

    async def truncate(self, at: int) -> None:
        """End the log at `at`, a record's end, durably. Pulls may go on. Appends must have ended, and a follower must be released.

        A crash leaves a log that ends at some record from `at` on. Tasks that wait for `flushed` or `written` get `OffsetOutOfRange`.
        Raises `DiskFull` or `OffsetOutOfRange` (nothing has changed), `ReopenNeeded`, `DiskFailed`."""
        await flush_all(self.store, self.flush)
        self.is_flushing = True  # a flush would move the marks up again
        try:
            await self.durability.truncate(at)
            self.flushed.reset(at)
            self.written.reset(at)
        finally:
            self._end_flushing()

    # --- run and close

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the store's tasks until cancelled. Raises `DiskFailed`: then the process must stop."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._flusher)
                nursery.start_soon(self._dispatcher)
                nursery.start_soon(keep_indexes, self.durability, self.flushed, self.cleaner)
                nursery.start_soon(self.cleaner.run)
                task_status.started()
        except BaseExceptionGroup as group:
            failures = group.split(DiskFailed)[0]
            if failures is None:
                raise
            self.durability.failure = self.durability.failure or DiskFailed
            raise first_cause(failures) from None

    async def close(self, grace: trio.CancelScope | None = None) -> None:
        """Flush, write the indexes back, mark the store clean and unlock it. After a failure it only unlocks the store.

        Call it when `run` has ended. Each step of the write-back extends the deadline of `grace`: there may be 100,000 queue files."""

        def extend_grace() -> None:
            if grace is not None:
                grace.deadline = max(grace.deadline, trio.current_time() + STEP_GRACE_S)

        if not self._closed:
            self._closed = True
            self.durability.on_write_back_step = extend_grace
            await self.durability.close(self.flush, self.cleaner.before_close)


async def keep_indexes(durability: Durability, flushed: Watermark, cleaner: Cleaner) -> None:
    """Write the indexes back from time to time, until cancelled. Raises `DiskFailed`."""
    schedule = WriteBackSchedule(durability, trio.current_time)
    while True:
        try:
            for offset, deadline in schedule.waits():
                with trio.move_on_at(deadline):
                    await flushed.reach(offset)
        except OffsetOutOfRange:  # the log was truncated
            continue
        if schedule.begin():
            schedule.ended(written=await _write_back(durability, cleaner))
        else:
            await durability.save_checksums_and_marks()


async def _write_back(durability: Durability, cleaner: Cleaner) -> bool:
    """Write the indexes back and move the checkpoint. If the disk is full, tell the cleaner, pause, and return False."""
    try:
        await durability.checkpoint()
    except DiskFull as error:  # the indexes stay in memory, and the cleaner deals with space
        cleaner.unindexed = durability.indexed, str(error)
        await trio.sleep(SPACE_RETRY_S)
        return False
    cleaner.unindexed = None
    return True
