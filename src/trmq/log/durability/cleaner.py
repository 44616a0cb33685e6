"""Applies retention: a background task of the store removes old segments, then their index entries.

In this file, a *round* is one pass of the cleaner. `base.retention` and `base.clock` decide which segments have expired. The broker's
`RetentionPolicy` may keep segments longer. Each round also decides whether the disk is too full for puts.

**A message ages only while the broker runs**, or follows a master, because after a reboot only the wall clock could measure the stop.
So a log holds at most the messages of `fileReservedTime` of running time, however often and long its broker was stopped.

Source: `CleanCommitLogService`, `CleanConsumeQueueService`; ref:store#8. Upholds P-CLEAN-1 to P-CLEAN-4.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from datetime import datetime
from functools import partial
from math import inf

import trio

from trmq.errors import ConfigError, DiskFull
from trmq.host import Disk, Host
from trmq.log.base.cold_reads import loaded
from trmq.log.base.config import StoreConfig
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.retention import DiskVerdict, Pressure, count_expired, deletable, pressure
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.segment import Segment, segment_name
from trmq.log.consumequeue.queue_starts import Starts, encode_starts, read_starts, remove_other_starts, starts_path
from trmq.log.durability.clock_file import ClockFile
from trmq.log.durability.durability import Durability
from trmq.log.durability.retention_policy import RetentionPolicy
from trmq.runtime.durable_file import replace_file, sync_name
from trmq.runtime.signals import paced

NOTE_S = 600.0
"""Seconds between two saves of the group's clock. A crash makes messages younger by at most this time."""
UNINDEXED_BYTES_MAX = 1 << 30
"""Puts are refused when the indexes of this much log are in memory only. The indexes may be on another, full disk."""


class Cleaner:
    """Applies retention to one open store. Only one round runs at a time, and it removes segments from the oldest on."""

    def __init__(self, host: Host, durability: Durability, clock_file: ClockFile) -> None:
        self.policy = RetentionPolicy()
        """A broker replaces it with its own before the first round."""
        self.rounds = 0
        self.level = Pressure.NONE
        """How full the disk was in the last round."""
        self.unindexed: tuple[int, str] | None = None
        """Set while the indexes have no disk space: the log offset below which they are durable, and the error text."""
        self.on_round: Callable[[], None] = lambda: None
        """Called at the start of each periodic round."""
        self._host = host
        self._durability = durability
        self._store = durability.store
        self._cleaning = trio.Lock()
        self._clock_file = clock_file
        self._clock = clock_file.clock
        self._noted_s = -inf

    async def run(self) -> None:
        """Run a round every `clean_interval_s`, until cancelled. Also remove the files of deleted topics, and save the clock."""
        while True:
            with suppress(DiskFull, ConfigError):  # no space, descriptor or permission: the next round tries again
                self.on_round()
                await self.clear_removed()
            await self.policy.before_round()
            with suppress(DiskFull):  # on some file systems even an overwrite needs space: the next round tries again
                await self.expire()
            with suppress(DiskFull):
                await self.policy.after_round()
            if trio.current_time() >= self._noted_s + NOTE_S:
                with suppress(DiskFull):
                    await self.note_clock()
            await trio.sleep(self._store.config.clean_interval_s)

    async def clear_removed(self) -> None:
        """Remove the files of deleted topics, with pauses, because there may be thousands."""
        disk = self._host.disk
        indexes = self._store.indexes
        waiting = [f"{place}/{name}" for place in indexes.bins for name in disk.names(place)]
        if waiting:
            # First make the move of the folders durable. Otherwise a power cut could bring a topic back with only some of its files.
            for folder in (indexes.folder, *filter(disk.exists, indexes.bins)):
                await disk.sync_directory(folder)
        for folder in waiting:
            for queue in (*(f"{folder}/{name}" for name in disk.names(folder)), folder):
                for path in (*(f"{queue}/{name}" for name in disk.names(queue)), queue):
                    with suppress(OSError, ConfigError):  # a folder with other files, a link, or another user's file
                        disk.remove(path)
                await trio.lowlevel.checkpoint()

    async def note_clock(self) -> None:
        """Save the group's clock. Raises `DiskFull`, `DiskFailed`."""
        self._noted_s = trio.current_time()
        await self._clock_file.save()

    async def expire(self, *, any_hour: bool = False) -> int:
        """Run one round, and return the number of removed segments. `any_hour` ignores the configured hours of deletion.

        The wall clock gives the hour of the day, and the group's clock gives the ages.
        """
        return await self.clean(None, due=any_hour or self._is_hour(self._host.wall_ms()))

    async def expired_end(self) -> int:
        """The log offset up to which the segments are older than the store's `reserve_ms`, even if a topic's retention holds them."""
        store = self._store
        ages = await self.segment_ages()
        return store.min_phy + count_expired(store.config, ages) * store.log.segment_size

    def _is_hour(self, wall_ms: int) -> bool:
        return datetime.fromtimestamp(wall_ms / 1000).hour in self._store.config.delete_when

    async def clean(self, now_ms: int | None, *, at_once: bool = False, due: bool | None = None) -> int:
        """Run one round: refuse or allow puts by disk usage, remove old segments, then their index entries.

        Returns the number of removed segments. `at_once` treats all segments but the last as expired, and skips the policy's `may_remove`
        and `on_removed`. `due` says whether it is the hour of deletion (None: decide by the time). `now_ms`, if given, replaces the time of
        the group's clock.
        """
        is_hour = self._is_hour(now_ms or self._clock.now_ms())  # so an idle broker also notices a wall clock that was set
        async with self._cleaning:
            return await self._clean(now_ms, at_once, is_hour if due is None else due)

    async def _clean(self, now_ms: int | None, at_once: bool, due: bool) -> int:
        """Plan how many segments may go, then remove them one by one. The caller holds `_cleaning`.

        The plan has three numbers, each counted from the oldest segment:

        - `expired`: segments that are old enough, and that no topic's retention holds.
        - `spare`: expired segments that no slave or waiting message needs. A forced round counts them only if the policy can refuse force.
        - `count`: the most that this round removes. In a forced round (a full disk, or `at_once`), it may exceed both.

        Other tasks run while the round waits for the disk, so the reasons are checked again before each removal.
        """
        self.rounds += 1
        level = self._admit().level
        if level is not Pressure.NONE:
            self.policy.on_pressure()
        if not (at_once or due or level is not Pressure.NONE):
            return 0
        truncations = self._durability.truncations
        forced = at_once or level is Pressure.FORCE
        ages = await self.segment_ages(now_ms)
        planned_by = self._store.config
        expired = await self._not_held(deletable(planned_by, ages, Pressure.EXPIRED))
        spare = 0 if forced and not (expired and self.policy.can_refuse_force) else min(expired, await self._unneeded())
        count = deletable(planned_by, ages, Pressure.FORCE) if forced else spare
        if count:
            size = self._store.log.segment_size
            # A full disk may need only one segment, so the policy is not asked for all that force would allow.
            wanted = count if at_once else min(count, max(expired, 1))
            kept = await self.policy.kept_from(self._store.min_phy + wanted * size)
            count = max(0, min(count, (kept - self._store.min_phy) // size))
        # The log would begin above the durable flush mark. After a power cut, recovery would conclude that the first file was lost.
        if count and self._store.min_phy + count * self._store.log.segment_size > self._durability.durable_flushed:
            await self._durability.marks.save()
        gone = 0
        start = self._store.min_phy
        # Unexpired segments go only for `at_once`, or as long as the disk is too full.
        while gone < count and (gone < expired or at_once or self._pressure().level is Pressure.FORCE):
            # Only the full disk justifies this removal, so the policy may refuse it.
            if gone >= spare and not at_once and not await self._still_forced():
                break
            if not (at_once or await self.policy.may_remove(self._store.log.segments[0].end)):
                break
            # A topic holds the segment by now: a retention rule has changed, or this slave became the master.
            if gone < expired and not at_once and not await self._not_held(1):
                break
            by_age = gone < expired and not at_once
            if not await self._remove_oldest(partial(self._is_still_spare, planned_by, truncations, forced=forced, by_age=by_age)):
                break
            gone += 1
        if gone:
            # There may be space for puts again. Allow them at once, because the next steps may take minutes.
            self._admit()
            if not at_once:
                await self.policy.on_removed(start, max(0, gone - expired))
            await self.follow_min()
        return gone

    async def drop_lost(self, segment: Segment) -> bool:
        """Let the log begin after `segment`, whose records nobody has any more. Returns False unless it is the oldest one, and full."""
        log = self._store.log

        def is_first() -> bool:
            return log.segments[0] is segment and segment.end < min(self._store.flushed, self._store.confirm)

        async with self._cleaning:
            await self._durability.marks.save()  # the log must not begin above the durable flush mark
            if is_dropped := is_first() and await self._remove_oldest(is_first):
                await self.follow_min()
        return is_dropped

    async def _not_held(self, count: int) -> int:
        """How many of the oldest `count` segments are held by no topic's own retention rule."""
        if not count:
            return count
        held_from = await self.policy.held_from()
        return sum(segment.end <= held_from for segment in self._store.log.segments[:count])

    async def _still_forced(self) -> bool:
        """Whether a segment may go only because the disk is full.

        A policy that can refuse must agree, and the disk must still be full after its answer.
        """
        return not self.policy.can_refuse_force or (await self.policy.may_force() and self._pressure().level is Pressure.FORCE)

    async def segment_ages(self, now_ms: int | None = None) -> list[int | None]:
        """Return `Store.segment_ages`, after reading the time of each segment's first record without blocking the event loop."""
        store = self._store
        async for segment in paced([segment for segment in store.log.segments if segment.begun_ms is None]):
            await loaded(store.disk, partial(store.begun_ms, segment, 0))
        return store.segment_ages(self._clock.now_ms() if now_ms is None else now_ms)

    def _is_still_spare(self, planned_by: StoreConfig, truncations: int, *, forced: bool, by_age: bool) -> bool:
        """Whether the round's plan still allows the removal of the oldest segment. This check never waits.

        While a round waits, an operator may raise the retention or reset a group, a slave may connect, or the log may be truncated.
        `planned_by` and `truncations` are the configuration and the number of truncations at the time of the plan.
        """
        if self._store.config != planned_by or self._durability.truncating or self._durability.truncations != truncations:
            return False
        if by_age and self.policy.may_hold_more():
            return False
        return forced or self.policy.needed_by_new_slaves() >= self._store.log.segments[0].end

    async def _remove_oldest(self, is_still_spare: Callable[[], bool]) -> bool:
        """Remove the first segment durably, and return whether it was removed.

        It stays if the disk has no space to save its queues' offsets, or if `is_still_spare` returns False. No other task runs between that
        call and the removal.
        """
        log = self._store.log
        disk = self._host.disk
        try:
            await self._save_oldest_units()
        except DiskFull:  # without the segment, only the queue files know the next queue offsets
            return False
        await disk.ready()
        if not is_still_spare():
            return False
        log.drop_first()
        await disk.freed()
        if disk.is_folder(CHECKSUM_FOLDER):  # a start takes checksums without a segment for a lost file
            await disk.sync_directory(CHECKSUM_FOLDER)
        await disk.sync_directory(log.folder)  # one by one, so that a power cut leaves no gap
        remove_other_starts(disk, log.min_phy)
        return True

    async def _save_oldest_units(self) -> None:
        """Make the queue units of the oldest segment durable, so that no queue loses its numbering with that segment.

        If the disk is too full for that and forces the removal, save only the queues' first offsets, in the small file of `queue_starts`.
        The segment's checksum file gives the space for it: a record below the durable mark needs no checksum. Raises `DiskFull`.
        """
        durability = self._durability
        oldest = self._store.log.segments[0]
        disk = self._host.disk
        try:
            await durability.save_queues(oldest.end)
        except DiskFull:
            if self.level is not Pressure.FORCE or durability.truncating or durability.durable_flushed <= oldest.end:
                raise
            starts = encode_starts(await self._unsaved_starts(oldest.end))
            await _reuse_file(disk, f"{CHECKSUM_FOLDER}/{segment_name(oldest.base)}", starts_path(oldest.end), starts)

    async def _unsaved_starts(self, end: int) -> Starts:
        """For each queue whose files may lack units, find the queue offset of its first message from log offset `end` on."""
        store = self._store
        starts = Starts()

        def note(key: tuple[str, int]) -> None:
            if (queue := store.queue(*key)) is not None:
                starts[key] = queue.find(end)

        earlier = await loaded(store.disk, partial(read_starts, store.disk, store.min_phy))
        async for key in paced([*earlier, *store.indexes.open_beyond(self._durability.indexed)]):
            with suppress(*UNUSABLE):  # a damaged queue is built again from the log
                await loaded(store.disk, partial(note, key))
        return starts

    async def before_close(self) -> None:
        """Save the clock. Before a clean stop, also read the queues whose ends are unknown: that is needed once after a crash."""
        with suppress(DiskFull):
            await self.note_clock()
        if not self._store.behind:
            self._store.indexes.min_phy = self._store.min_phy
            await self.correct(self._store.indexes.unknown())

    def _admit(self) -> DiskVerdict:
        """Refuse or allow puts by how full the disk is."""
        found = self._pressure()
        self.level = found.level
        self._store.refuse_writes = found.refuse or self._too_much_unindexed()
        return found

    def _pressure(self) -> DiskVerdict:
        disk = self._host.disk
        folder = self._store.config.commit_log_path
        return pressure(self._store.config, disk.usage(folder), disk.space(folder)[0])

    def _too_much_unindexed(self) -> str | None:
        """A reason to refuse puts if the unwritten indexes could exhaust memory, now or at the next start."""
        durable, why = self.unindexed or (self._store.flushed, "")
        behind = self._store.flushed - durable
        if behind <= UNINDEXED_BYTES_MAX:
            return None
        return (
            f"the disk has no room for the consume queues and the key index for the last {behind >> 20} MiB of the log: {why}; free some "
            "space for them"
        )

    async def _unneeded(self) -> int:
        """How many of the oldest segments no slave or waiting message needs (`RetentionPolicy.needs`)."""
        log = self._store.log
        needed = min([log.max_phy, *[await loaded(self._host.disk, needed_from) for needed_from in self.policy.needs]])
        return sum(segment.end <= needed for segment in log.segments)

    async def follow_min(self) -> None:
        """Adapt the indexes to a new start of the log: raise the queues' minimums, and remove the key index files below it."""
        store = self._store
        min_phy = store.indexes.min_phy = store.min_phy
        await self.correct(store.indexes.stale())
        if store.index is not None:
            store.index.delete_below(min_phy)

    async def correct(self, queues: Iterable[tuple[str, int]]) -> None:
        """Raise the minimums of these queues to the log's start. Each of up to 100,000 queues needs a read, so this pauses and never blocks
        the event loop on the disk."""
        store = self._store
        async for key in paced(queues):
            with suppress(Damaged, *UNUSABLE):  # pulls skip the expired units anyway
                await loaded(store.disk, partial(store.indexes.correct_min, *key), is_patient=False)


async def _reuse_file(disk: Disk, spare: str, path: str, data: bytes) -> None:
    """Write `data` durably to `path` on a full disk, by overwriting the file `spare`, or else the old file at `path`.

    Removing that file first would not do, because another writer could take the freed blocks. A crash may leave no file at `path`. Raises
    `DiskFull` or `DiskFailed`.
    """
    temporary = f"{path}.new"
    await disk.ready()
    try:
        if source := next(filter(disk.exists, (spare, path)), None):
            disk.rename(source, temporary)
            await sync_name(disk, source)
        with closing(disk.open(temporary)) as file:
            file.write_at(0, data)
            file.truncate(len(data))
            await file.sync()
    except DiskFull:
        # On a copy-on-write file system, even an overwrite needs space. So free the blocks after all, and write a new file.
        disk.remove(spare)
        disk.remove(temporary)
        await disk.freed()
        await replace_file(disk, path, data)
    else:
        disk.rename(temporary, path)
        await sync_name(disk, path)
