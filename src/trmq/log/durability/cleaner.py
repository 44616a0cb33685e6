"""Applies retention: each round removes old segments, then their index entries. `retention` and `clock` decide which segments.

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
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.retention import DiskVerdict, Pressure, count_expired, deletable, pressure
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.segment import segment_name
from trmq.log.consumequeue.queue_starts import Starts, encode_starts, read_starts, remove_other_starts, starts_path
from trmq.log.durability.clock_file import ClockFile
from trmq.log.durability.durability import Durability
from trmq.log.durability.retention_policy import RetentionPolicy
from trmq.runtime.durable_file import replace_file, sync_name
from trmq.runtime.signals import paced

NOTE_S = 600.0
"""How often the clock is saved: a crash makes messages younger by this at most."""
UNINDEXED_BYTES_MAX = 1 << 30
"""Puts are refused when the indexes of this much log are in memory only. The indexes may be on another, full disk."""


class Cleaner:
    """The retention of one open store."""

    def __init__(self, host: Host, durability: Durability, clock_file: ClockFile) -> None:
        self.policy = RetentionPolicy()
        """A broker replaces it with its own before the first round."""
        self.rounds = 0
        self.level = Pressure.NONE
        """How full the disk was in the last round."""
        self.unindexed: tuple[int, str] | None = None
        """Set while the indexes have no disk space: the log offset below which they are durable, and the error text."""
        self._host = host
        self._durability = durability
        self._store = durability.store
        self._cleaning = trio.Lock()
        self._clock_file = clock_file
        self._clock = clock_file.clock
        self._noted_s = -inf

    async def run(self) -> None:
        while True:
            with suppress(DiskFull, ConfigError):  # no space, descriptor or permission: the next round tries again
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
            for folder in (indexes.folder, *filter(disk.exists, indexes.bins)):  # a topic that a power cut brings back has all its files
                await disk.sync_directory(folder)
        for folder in waiting:
            for queue in (*(f"{folder}/{name}" for name in disk.names(folder)), folder):
                for path in (*(f"{queue}/{name}" for name in disk.names(queue)), queue):
                    with suppress(OSError, ConfigError):  # a folder with other files, a link, or another user's file
                        disk.remove(path)
                await trio.lowlevel.checkpoint()

    async def note_clock(self) -> None:
        """Raises `DiskFull`, `DiskFailed`."""
        self._noted_s = trio.current_time()
        await self._clock_file.save()

    async def expire(self, *, any_hour: bool = False) -> int:
        """Run one round now. The wall clock gives the hour of the day, and the group's clock gives the ages."""
        return await self.clean(None, due=any_hour or self._is_hour(self._host.wall_ms()))

    async def expired_end(self) -> int:
        """The end of the segments that are older than the store's own time, whoever holds them."""
        store = self._store
        ages = await self.segment_ages()
        return store.min_phy + count_expired(store.config, ages) * store.log.segment_size

    def _is_hour(self, wall_ms: int) -> bool:
        return datetime.fromtimestamp(wall_ms / 1000).hour in self._store.config.delete_when

    async def clean(self, now_ms: int | None, *, at_once: bool = False, due: bool | None = None) -> int:
        """One round: refuse or allow puts by disk usage, remove old segments, then their index entries. Returns the number removed.
        `at_once` treats all segments but the last as expired, and skips `may_remove` and `on_removed`. `due` says whether it is the hour of
        deletion (None: decide by the time). `now_ms` stands in for the group's clock."""
        is_hour = self._is_hour(now_ms or self._clock.now_ms())  # so an idle broker also notices a wall clock that was set
        async with self._cleaning:
            return await self._clean(now_ms, at_once, is_hour if due is None else due)

    async def _clean(self, now_ms: int | None, at_once: bool, due: bool) -> int:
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
        if count:  # a full disk may need only one segment
            size = self._store.log.segment_size
            wanted = count if at_once else min(count, max(expired, 1))
            kept = await self.policy.kept_from(self._store.min_phy + wanted * size)
            count = max(0, min(count, (kept - self._store.min_phy) // size))
        if count and self._store.min_phy + count * self._store.log.segment_size > self._durability.durable_flushed:
            await self._durability.marks.save()  # else recovery would conclude that the log's first file was lost
        gone = 0
        start = self._store.min_phy
        while gone < count and (gone < expired or at_once or self._pressure().level is Pressure.FORCE):
            if gone >= spare and not at_once and not await self._still_forced():
                break
            if not (at_once or await self.policy.may_remove(self._store.log.segments[0].end)):
                break
            if gone < expired and not at_once and not await self._not_held(1):  # a rule has changed, or this slave became the master
                break
            by_age = gone < expired and not at_once
            if not await self._remove_oldest(partial(self._is_still_spare, planned_by, truncations, forced=forced, by_age=by_age)):
                break
            gone += 1
        if gone:
            self._admit()  # the next steps may take minutes
            if not at_once:
                await self.policy.on_removed(start, max(0, gone - expired))
            await self.follow_min()
        return gone

    async def _not_held(self, count: int) -> int:
        """How many of the oldest `count` segments no topic holds."""
        if not count:
            return count
        held_from = await self.policy.held_from()
        return sum(segment.end <= held_from for segment in self._store.log.segments[:count])

    async def _still_forced(self) -> bool:
        return not self.policy.can_refuse_force or (await self.policy.may_force() and self._pressure().level is Pressure.FORCE)

    async def segment_ages(self, now_ms: int | None = None) -> list[int | None]:
        store = self._store
        async for segment in paced([segment for segment in store.log.segments if segment.begun_ms is None]):
            await loaded(store.disk, partial(store.begun_ms, segment, 0))
        return store.segment_ages(self._clock.now_ms() if now_ms is None else now_ms)

    def _is_still_spare(self, planned_by: StoreConfig, truncations: int, *, forced: bool, by_age: bool) -> bool:
        """While a round waits, an operator may raise the retention or reset a group, a slave may connect, or the log may be truncated."""
        if self._store.config != planned_by or self._durability.truncating or self._durability.truncations != truncations:
            return False
        if by_age and self.policy.may_hold_more():
            return False
        return forced or self.policy.needed_by_new_slaves() >= self._store.log.segments[0].end

    async def _remove_oldest(self, is_still_spare: Callable[[], bool]) -> bool:
        """Remove the first segment, unless its queue offsets find no room. `is_still_spare` is asked in the step that removes it."""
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
        await disk.sync_directory(log.folder)  # one by one, so that a power cut leaves no gap
        remove_other_starts(disk, log.min_phy)
        return True

    async def _save_oldest_units(self) -> None:
        """On a full disk the segment's checksums make room for `queue_starts`. A record below the durable mark needs no checksum.
        Raises `DiskFull`."""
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
        """The first offset from log offset `end` on, of each queue whose files may lack units."""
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
        return f"queues and key index find no room for the last {behind >> 20} MiB of the log: {why}; free some space for them"

    async def _unneeded(self) -> int:
        """How many of the oldest segments are no longer needed."""
        log = self._store.log
        needed = min([log.max_phy, *[await loaded(self._host.disk, needed_from) for needed_from in self.policy.needs]])
        return sum(segment.end <= needed for segment in log.segments)

    async def follow_min(self) -> None:
        """The log's beginning moved: raise the queues' minimums, drop index files that lie below."""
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
            with suppress(*UNUSABLE):  # pulls skip the expired units anyway
                await loaded(store.disk, partial(store.indexes.correct_min, *key))


async def _reuse_file(disk: Disk, spare: str, path: str, data: bytes) -> None:
    """Write `path` on a full disk, into the blocks of the file `spare` or its own. Blocks that were freed could go to another writer first.

    A crash may leave no file at `path`. Raises `DiskFull` or `DiskFailed`."""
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
    except DiskFull:  # this file system copies on write
        disk.remove(spare)
        disk.remove(temporary)
        await disk.freed()
        await replace_file(disk, path, data)
    else:
        disk.rename(temporary, path)
        await sync_name(disk, path)
