"""`Durability`: what a store syncs, and in which order. It has no task and no clock: its driver decides when.

    flush       stale checksums ─ segments ─ their names ─ `flushed` ─ marks
    checkpoint  queues ─ key index ─ checksums ─ ledger ─ marks
    truncate    marks ─ queues ─ key index ─ log and checksums
    close       flush ─ queue ends ─ checkpoint ─ `abort` is removed

The coroutines wait only for the `Disk` and for the driver's `Scheduling`. `StoreService` runs them in Trio tasks, and the event-level
simulator runs them from its event queue. `opening.py` has the order of a start.

**Recovery relies on two rules.** Queue files hold no unit of a record that is not durable in the log. The checkpoint claims only what was
synced before it was written.

**A failed sync is never repeated.** The operating system may have dropped the pages and report success next time (ref:store#S15). `flushed`
does not move any more, and `close` leaves `abort` in place, so that the next start recovers.

Source: `GroupCommitService`, `FlushRealTimeService`; ref:store#5, #6.4.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import NamedTuple

from trmq.errors import DiskFailed, DiskFull, OffsetOutOfRange
from trmq.host import File
from trmq.log.base.index_files import UNIT_SIZE, UNUSABLE, ToSync
from trmq.log.base.scheduling import Scheduling, no_wait
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.checksums import checks_until, files_of
from trmq.log.consumequeue.queue_ends import QueueEnds, write_ends
from trmq.log.durability.checkpoint import ABORT_PATH, LOCK_PATH, SPARE_PATH, Checkpoints
from trmq.log.durability.draining import finish_dispatch, settle_writes
from trmq.log.durability.index_truncation import queues_of_tail, remove_indexes, truncate_keys, truncate_queues
from trmq.log.durability.marks import MarkKeeper, Position
from trmq.log.store import Store


class ReopenNeeded(DiskFailed):
    """Raised when the indexes do not fit the log after a truncation. Close the store and open it again: recovery repairs them."""


class FlushGroup(NamedTuple):
    """The writes that one flush makes durable. Later writes belong to the next group."""

    end: int  # the log's end when the flush began
    position: Position  # up to where the checksums were written then
    files: list[File]
    retired: list[File]  # these members of `files` are closed after the sync
    new_names: bool  # the log's folder needs a sync, too


class Durability:
    """Makes one open store durable: it flushes the log, writes the indexes back, truncates and closes.

    The driver runs one flush or truncation at a time. The lock `_writing_back` keeps write-backs of the indexes and truncations apart.
    """

    def __init__(self, store: Store, checkpoints: Checkpoints, scheduling: Scheduling) -> None:
        self.store = store
        self.marks = MarkKeeper(store, checkpoints, scheduling.lock())
        self.failure: type[DiskFailed] | None = None
        """Once this is set, every flush and write-back raises it."""
        self.truncating = False
        self.truncations = 0
        """Counts the truncations, so that a task can tell whether one ran while it waited."""
        self.looks_torn_below = 0
        """The end of the last record with so many zeros in its properties that recovery could take them for a lost sector.

        Such a record is safe only below the durable flush mark.
        """
        self.on_flushed: Callable[[int], None] = lambda _end: None
        self.stays_unclean = False
        """If set, `close` leaves the store as a kill would."""
        self.on_write_back_step: Callable[[], None] = lambda: None
        self._named_checksums: list[int] = []  # the base of the newest checksum file whose name is durable, if there is one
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
            raise self.failure("an earlier flush or truncation failed, so the message store writes nothing more; start the broker again")

    # --- flush

    @property
    def unflushed(self) -> bool:
        """Whether a flush has anything to do."""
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
        # After a power cut, recovery could drop a record of this group as torn. Save the mark before the record counts as flushed.
        if self.store.flushed < self.looks_torn_below:
            await self.marks.save(synced=group.end)
        self.marks.note_flushed(group.position)
        self.store.mark_flushed(group.end)
        self.on_flushed(group.end)
        with suppress(DiskFull):  # the store refuses puts at the write limit, and the next checkpoint saves again
            # The log comes close to its write limit, and only a synced checkpoint raises that. Otherwise the marks need no sync.
            if group.end > self.store.log.write_limit - self.marks.margin:
                await self.marks.save()
            else:
                self.marks.note()

    async def save_log_start(self) -> None:
        """Save the marks if the log begins above the durable flush mark, as a new slave's log does.

        Otherwise recovery would remove that log. Raises `DiskFull`, unless the store is closed.
        """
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
        """Make the indexes durable up to `flushed`, then both checkpoints.

        Without `write_back`, only the checkpoints are saved. `clean` records a clean stop. Raises `DiskFull`, `DiskFailed`.
        """
        while True:
            async with self._writing_back:
                target = self.marks.write_back_target()
                # A truncation waits for the lock. Let it run, then begin again with a new target.
                if write_back and not await self._write_queues(target[0]):
                    continue
                if write_back and self.store.index is not None:
                    for step in self.store.index.write_back():
                        await self._sync_step(step)
                if write_back:
                    await self._sync_checksums()
                    await self._save_ledger(target[0])
                return await self.marks.save_indexed(target, clean=clean)

    async def _save_ledger(self, mark: int) -> None:
        """Record which queues and key index files a checkpoint at log offset `mark` relies on."""
        index = self.store.index
        for step in self.store.indexes.save_ledger(mark, {} if index is None else index.spans()):
            await self._sync_step(step)

    async def save_checksums_and_marks(self) -> None:
        """Make durable what a start cannot derive from the log, and leave the indexes. Raises `DiskFailed`."""
        async with self._writing_back:
            self.raise_if_failed()
            with suppress(DiskFull):  # no space, or no free descriptor: the next call tries again
                await self._sync_checksums()
                await self.marks.save()

    async def _sync_checksums(self) -> None:
        """Make the checksums durable. Otherwise a power cut would leave records whose headers can change unnoticed."""
        bases = self.store.log.unsynced_checks()
        for base in bases:
            for file in files_of(self._disk, [base]):
                self.store.log.checks_syncing(base)
                with closing(file):
                    await file.sync()
        if bases != self._named_checksums and self._disk.is_folder(CHECKSUM_FOLDER):
            await self._disk.sync_all((), [CHECKSUM_FOLDER, "trmq"])
            self._named_checksums = bases[-1:]

    async def save_queues(self, below: int) -> None:
        """Make the queue units of flushed and dispatched records below this log offset durable. Raises `DiskFull`."""
        while below > self.indexed:
            async with self._writing_back:
                if await self._write_queues(min(below, self.store.flushed)):
                    await self._save_ledger(self.indexed)
                    return

    async def _write_queues(self, below: int) -> bool:
        """Write and sync the queue units below log offset `below`.

        Returns False if it gave way to a truncation, which must not wait for thousands of queues.
        """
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
            raise OffsetOutOfRange(
                f"the log contains the offsets {self.store.min_phy} to {self.store.max_phy} and cannot be truncated at {at}"
            )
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
        """Save the last checkpoint. If the whole log is flushed and dispatched, record a clean stop and remove `abort`.

        Otherwise, or on a full disk, `abort` stays, and the next start recovers the store.
        """
        store = self.store
        store.confirm_all()
        # If the log's start was never saved (see `save_log_start`), the next start begins with an empty log and must find no indexes.
        if self.durable_flushed >= store.min_phy:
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
    """One truncation of the store at log offset `at`.

    It lowers the marks first. Then it truncates the indexes, which must never reach further than the log. The log comes last.
    """

    def __init__(self, durability: Durability, at: int, scheduling: Scheduling) -> None:
        self._durability = durability
        self._store = durability.store
        self._marks = durability.marks
        self._scheduling = scheduling
        self._at = at
        self._kept = checks_until(self._store.disk, self._store.log.segment_at(at), at)

    async def run(self) -> None:
        """Find the queues that have units in the tail, then truncate. The second part cannot be cancelled."""
        queues = await queues_of_tail(self._store, self._at, self._kept, self._scheduling.pause)
        with self._scheduling.shield():
            await self.lower_marks()
            await self._remove_tail(queues)

    async def lower_marks(self) -> None:
        """Lower the marks to `at`, durably. From then on, recovery reads the tail again and accepts a log that ends anywhere in it."""
        self._marks.lower((self._at, self._kept.position))
        self._store.flushed = self._store.log.open.durable = self._at
        try:
            await self._marks.save()
        except DiskFull:
            # The truncation is refused, and the whole log is still there and flushed.
            self._store.mark_flushed(self._store.max_phy)
            raise
        except BaseException:
            self._durability.failure = DiskFailed
            raise

    async def _remove_tail(self, queues: list[tuple[str, int]]) -> None:
        """Truncate the indexes, then the log. Any error is final. A full disk or an unreadable index raises `ReopenNeeded`."""
        store = self._store
        # Consumers must not see the tail any more. `follows` stops appends and dispatch during the truncation.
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
            raise ReopenNeeded(
                f"the truncation of the commit log at offset {self._at} cannot finish until the message store is opened again: {damage}"
            )
        # Appends stay refused if copied records below `at` are not dispatched yet.
        store.follows = store.confirm < self._at

    async def _truncate_indexes(self, queues: list[tuple[str, int]]) -> str | None:
        """Truncate these queues and the key index durably. Returns None on success.

        An unreadable index cannot be truncated. Then all indexes are removed, so that the next start builds them from the log, and the
        error's text is returned.
        """
        store = self._store
        pause = self._scheduling.pause
        try:
            await truncate_queues(store, self._at, queues, pause)
            for step in store.indexes.finish_truncation(self._at, self._durability.indexed):
                await store.disk.sync_all(step.files, step.folders)
            if store.index is not None:
                await truncate_keys(store, store.index, self._at, pause)
        except UNUSABLE as error:
            self._marks.lower((0, 0))
            await self._marks.save()
            await remove_indexes(store, pause)
            return str(error)
        return None

    async def _truncate_log(self) -> None:
        """Truncate the log and its checksums in steps, and sync them."""
        log = self._store.log
        while log.shrink(self._at):
            await self._scheduling.pause()
        log.truncate(self._at, self._kept)
        await self._durability.sync(self._durability.begin_flush())
        await self._store.disk.sync_directory(CHECKSUM_FOLDER)
        # The truncation may have written the kept part of a checksum group again. The mark's checksum position must be behind that part.
        if self._durability.indexed == self._at:
            self._marks.indexed = self._marks.write_back_target()


async def _save_queue_ends(store: Store, incarnation: int) -> None:
    """Save the ends of all queues, by which the next start notices lost queue files.

    The file becomes valid when the checkpoint says that the stop was clean.
    """
    ends = QueueEnds(incarnation, store.flushed, store.min_phy, store.config.queue_units * UNIT_SIZE, store.indexes.ends())
    with suppress(DiskFull):  # without it, the next start trusts the queue files
        file = write_ends(store.disk, ends)
        try:
            await store.disk.sync_all([file], ["trmq"])
        finally:
            file.close()


def _remove_abort_marker(store: Store) -> None:
    """Remove `abort`. If possible, keep the file at `SPARE_PATH`, so that the next start needs no free space for it."""
    try:
        store.disk.rename(ABORT_PATH, SPARE_PATH)
    except OSError:  # the folder is on another file system
        store.disk.remove(ABORT_PATH)
