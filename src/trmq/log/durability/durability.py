"""`Durability`: what a store syncs, and in which order. It has no task and no clock: its driver decides when.

    flush       stale checksums ─ segments ─ their names ─ `flushed` ─ marks
    checkpoint  queues ─ key index ─ marks
    truncate    marks ─ queues ─ key index ─ log and checksums
    close       flush ─ queue ends ─ checkpoint ─ `abort` is removed

The coroutines wait only for the `Disk` and for the driver's `Scheduling`. `StoreService` runs them in Trio tasks, and the event-level
simulator runs them from its event queue. `opening.py` has the order of a start.

**Recovery relies on two rules.** Queue files hold no unit of a record that is not durable in the log. The checkpoint claims only what was
synced before it was written.

**A failed sync is never repeated.** The kernel may have dropped the pages and report success next time (ref:store#S15). `flushed` does not
move any more, and `close` leaves `abort` in place, so that the next start recovers.

Source: `GroupCommitService`, `FlushRealTimeService`; ref:store#5, #6.4.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from trmq.errors import DiskFailed, DiskFull, OffsetOutOfRange
from trmq.host import File
from trmq.log.base.index_files import UNIT_SIZE, UNUSABLE, ToSync
from trmq.log.base.scheduling import Scheduling, no_wait
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.checksums import checks_until
from trmq.log.consumequeue.queue_ends import QueueEnds, write_ends
from trmq.log.durability.checkpoint import ABORT_PATH, LOCK_PATH, SPARE_PATH, Checkpoints
from trmq.log.durability.draining import finish_dispatch, settle_checksums, settle_writes
from trmq.log.durability.index_truncation import queues_of_tail, remove_indexes, truncate_keys, truncate_queues
from trmq.log.durability.marks import MarkKeeper, Position
from trmq.log.store import Store


class ReopenNeeded(DiskFailed):
    """After a truncation the indexes do not fit the log. Close the store and open it again: recovery repairs them."""


class FlushGroup(NamedTuple):
    """The writes that one flush makes durable. Later writes belong to the next group."""

    end: int
    position: Position
    files: list[File]
    retired: list[File]  # these members of `files` are closed after the sync
    new_names: bool  # the log's folder needs a sync, too


class Durability:
    """Makes one open store durable. The driver runs one flush or truncation at a time."""

    def __init__(self, store: Store, checkpoints: Checkpoints, scheduling: Scheduling) -> None:
        self.store = store
        self.marks = MarkKeeper(store, checkpoints, scheduling.lock())
        self.failure: type[DiskFailed] | None = None
        """Once this is set, every flush and write-back raises it."""
        self.truncating = False
        self.truncations = 0
        self.looks_torn_below = 0
        """The end of the last record whose properties recovery could take for a lost sector. It is safe only below the durable mark."""
        self.on_flushed: Callable[[int], None] = lambda _end: None
        self.stays_unclean = False
        """`close` leaves the store as a kill would."""
        self.on_write_back_step: Callable[[], None] = lambda: None
        self._disk = store.disk
        self._scheduling = scheduling
        self._writing_back = scheduling.lock()
        store.log.open.durable = store.max_phy

    @property
    def durable_flushed(self) -> int:
        """The flush mark that survives a power cut."""
        return self.marks.checkpoints.durable_flushed

    @property
    def indexed(self) -> int:
        """Queues and key index are durable below this log offset."""
        return self.marks.indexed[0]

    def raise_if_failed(self) -> None:
        if self.failure is not None:
            raise self.failure("an earlier flush or truncation failed, so the store writes nothing more; start the broker again")

    # --- flush

    @property
    def unflushed(self) -> bool:
        return self.store.log.max_phy > self.store.flushed or self.store.log.unsynced

    def begin_flush(self) -> FlushGroup:
        """Collect everything written so far. `sync` and `end_flush` must follow."""
        log = self.store.log
        position = self.marks.position()
        names = log.new_names
        log.new_names = False
        stale, retired = log.take_stale_checks()
        return FlushGroup(log.max_phy, position, stale + retired + [segment.file for segment in log.take_dirty()], retired, names)

    async def sync(self, group: FlushGroup) -> None:
        """Sync the group's files. Any error is final, because it is unknown afterwards which writes are durable."""
        try:
            if len(group.files) == 1 and not (group.retired or group.new_names):
                await group.files[0].sync()  # a sync that has begun cannot be cancelled, so this saves the cost of a shield
                return
            with self._scheduling.shield():
                for file in group.files:
                    await file.sync()
                for file in group.retired:
                    file.close()
                if group.new_names:
                    await self._disk.sync_directory(self.store.log.folder)
        except BaseException:
            self.failure = DiskFailed
            raise

    async def end_flush(self, group: FlushGroup) -> None:
        """Move `flushed` to the end of a synced group. After `DiskFull`, call it again later."""
        if group.end <= self.store.flushed:
            return
        await self.save_log_start()
        if self.store.flushed < self.looks_torn_below:
            await self.marks.save(synced=group.end)
        self.marks.note_flushed(group.position)
        self.store.mark_flushed(group.end)
        self.on_flushed(group.end)
        with suppress(DiskFull):  # the store refuses puts at the write limit, and the next checkpoint saves again
            if group.end > self.store.log.write_limit - self.marks.margin:
                await self.marks.save()
            else:
                self.marks.note()

    async def save_log_start(self) -> None:
        """Recovery removes a log that begins above the durable mark, as a new slave's log does. So that mark is saved first."""
        store = self.store
        store.flushed = max(store.flushed, store.log.min_phy)
        if self.durable_flushed < store.log.min_phy:
            try:
                await self.marks.save()
            except DiskFull:
                if not store.closed:
                    raise

    # --- checkpoint

    async def checkpoint(self, *, write_back: bool = True, clean: bool = False) -> None:
        """Make the indexes durable up to `flushed`, then both checkpoints. Raises `DiskFull`, `DiskFailed`."""
        while True:
            async with self._writing_back:
                await settle_checksums(self.store.log)
                target = self.marks.write_back_target()
                if write_back and not await self._write_queues(target[0]):
                    continue
                if write_back and self.store.index is not None:
                    for step in self.store.index.write_back():
                        await self._sync_step(step)
                return await self.marks.save_indexed(target, clean=clean)

    async def save_queues(self, below: int) -> None:
        """Make the queue units of flushed and dispatched records below this log offset durable. Raises `DiskFull`."""
        while below > self.indexed:
            async with self._writing_back:
                if await self._write_queues(min(below, self.store.flushed)):
                    return

    async def _write_queues(self, below: int) -> bool:
        """Returns False if it gave way to a truncation, which must not wait for thousands of queues."""
        self.raise_if_failed()
        await self._disk.ready()
        for step in self.store.indexes.write_back(below, stop=lambda: self.truncating):
            await self._sync_step(step)
        return not self.truncating

    async def _sync_step(self, step: ToSync) -> None:
        await self._disk.sync_all(step.files, step.folders)
        self.on_write_back_step()

    # --- truncate

    async def truncate(self, at: int) -> None:
        """End a flushed log at `at`, durably. See `StoreService.truncate`."""
        await finish_dispatch(self.store, at, self._scheduling.pause)
        assert self.store.follower is None
        assert self.store.flushed == self.store.log.next_phy
        if not self.store.min_phy <= at <= self.store.max_phy:
            raise OffsetOutOfRange(f"the log holds {self.store.min_phy} to {self.store.max_phy} and cannot be truncated at {at}")
        if at == self.store.max_phy:
            return
        self.truncating = True
        try:
            async with self._writing_back:
                await Truncation(self, at, self._scheduling).run()
        finally:
            self.truncating = False
            self.truncations += 1

    # --- close

    async def close(self, flush: Callable[[], Awaitable[object]], tidy: Callable[[], Awaitable[None]] = no_wait) -> None:
        """Close the store in order. `flush` is the driver's flush, and `tidy` runs before the last checkpoint."""
        store = self.store
        try:
            with suppress(DiskFull, DiskFailed):  # no client was told that these records are stored
                await settle_writes(store)
            if store.log.failed:
                self.failure = DiskFailed
            store.rollback()
            store.closed = True
            if self.failure is None and not self.stays_unclean:
                await flush()
                await self._mark_stopped(tidy)
        finally:
            store.close_files()
            self.marks.checkpoints.close()
            self._disk.unlock(LOCK_PATH)

    async def _mark_stopped(self, tidy: Callable[[], Awaitable[None]]) -> None:
        store = self.store
        store.confirm_all()
        if self.durable_flushed >= store.min_phy:  # else the next start begins with an empty log and must find no indexes
            with suppress(DiskFull):  # the log is durable, and the next start completes the indexes
                await tidy()
                if store.behind:
                    await self.checkpoint()
                else:
                    await _save_queue_ends(store, self.marks.incarnation)
                    await self.checkpoint(clean=True)
                    _remove_abort_marker(store)
        await self._disk.sync_directory("")


class Truncation:
    """One truncation. The marks go first, then the indexes, which must never reach further than the log, then the log."""

    def __init__(self, durability: Durability, at: int, scheduling: Scheduling) -> None:
        self._durability = durability
        self._store = durability.store
        self._marks = durability.marks
        self._scheduling = scheduling
        self._at = at
        self._kept = checks_until(self._store.disk, self._store.log.segment_at(at), at)

    async def run(self) -> None:
        queues = await queues_of_tail(self._store, self._at, self._kept, self._scheduling.pause)
        with self._scheduling.shield():
            await self.lower_marks()
            await self._remove_tail(queues)

    async def lower_marks(self) -> None:
        """From now on, recovery reads the tail again and accepts a log that ends anywhere in it."""
        self._marks.lower((self._at, self._kept.position))
        self._store.flushed = self._store.log.open.durable = self._at
        try:
            await self._marks.save()
        except DiskFull:
            self._store.mark_flushed(self._store.max_phy)
            raise
        except BaseException:
            self._durability.failure = DiskFailed
            raise

    async def _remove_tail(self, queues: list[tuple[str, int]]) -> None:
        store = self._store
        # no append and no dispatch meanwhile
        store.confirm = min(store.confirm, self._at)
        store.follows = True
        try:
            damage = await self._truncate_indexes(queues)
            await self._truncate_log()
        except DiskFull as error:
            damage = str(error)
        except BaseException:
            self._durability.failure = DiskFailed
            raise
        if damage is not None:
            self._durability.failure = ReopenNeeded
            raise ReopenNeeded(f"the store must be opened again after the truncation at {self._at}: {damage}")
        store.follows = store.confirm < self._at

    async def _truncate_indexes(self, queues: list[tuple[str, int]]) -> str | None:
        """An unreadable index cannot be truncated. Then all indexes are removed, and the result says why."""
        store = self._store
        pause = self._scheduling.pause
        try:
            await truncate_queues(store, self._at, queues, pause)
            if store.index is not None:
                await truncate_keys(store, store.index, self._at, pause)
        except UNUSABLE as error:
            self._marks.lower((0, 0))
            await self._marks.save()
            await remove_indexes(store, pause)
            return str(error)
        return None

    async def _truncate_log(self) -> None:
        log = self._store.log
        while log.shrink(self._at):
            await self._scheduling.pause()
        log.truncate(self._at, self._kept)
        await self._durability.sync(self._durability.begin_flush())
        await self._store.disk.sync_directory(CHECKSUM_FOLDER)
        if self._durability.indexed == self._at:
            self._marks.indexed = self._marks.write_back_target()  # after the checksums that were written again


async def _save_queue_ends(store: Store, incarnation: int) -> None:
    """The file becomes valid when the checkpoint says that the stop was clean."""
    ends = QueueEnds(incarnation, store.flushed, store.min_phy, store.config.queue_units * UNIT_SIZE, store.indexes.ends())
    with suppress(DiskFull):  # without it, the next start trusts the queue files
        file = write_ends(store.disk, ends)
        try:
            await store.disk.sync_all([file], ["trmq"])
        finally:
            file.close()


def _remove_abort_marker(store: Store) -> None:
    try:
        store.disk.rename(ABORT_PATH, SPARE_PATH)
    except OSError:  # the folder is on another file system
        store.disk.remove(ABORT_PATH)
