"""Applies retention: a background task of the store removes old segments, then their index entries.

In this file, a *round* is one pass of the cleaner. `base.retention` and `base.clock` decide which segments have expired. The broker's
`RetentionPolicy` may keep segments longer. Each round also decides whether the disk is too full for puts. A round comes every
`clean_interval_s`, and sooner if the log grows towards the disk's limits.

**A message ages only while the broker runs**, or follows a master, because after a reboot only the wall clock could measure the stop.
So a finished message stays for `fileReservedTime` of running time, however often and long its broker was stopped.

Source: `CleanCommitLogService`, `CleanConsumeQueueService`; ref:store#8. Upholds P-CLEAN-1 to P-CLEAN-4.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from datetime import datetime
from functools import partial
from math import copysign, inf

import trio

from trmq.errors import ConfigError, DiskFull, OffsetOutOfRange
from trmq.host import Disk, Host
from trmq.log.base.cold_reads import loaded
from trmq.log.base.config import StoreConfig
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.retention import (
    DiskVerdict,
    Pressure,
    count_expired,
    may_deliver_oldest,
    pressure,
    reserved_for_waiting,
    room_for_deliveries,
)
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.segment import Segment, segment_name
from trmq.log.consumequeue.queue_starts import Starts, encode_starts, read_starts, remove_other_starts, starts_path
from trmq.log.durability.clock_file import ClockFile
from trmq.log.durability.durability import Durability
from trmq.log.durability.retention_policy import RetentionPolicy
from trmq.runtime.durable_file import replace_file, sync_name
from trmq.runtime.signals import Signal, paced
from trmq.runtime.watermark import Watermark

NOTE_S = 600.0
"""Seconds between two saves of the group's clock. A crash makes messages younger by at most this time."""
UNINDEXED_BYTES_MAX = 1 << 30
"""Puts are refused when the indexes of this much log are in memory only. The indexes may be on another, full disk."""
GROWTH_MIN = 0.005
"""The share of the disk by which the log must grow at least to start a round early."""
AGAIN_S = 1.0
AGAIN_SHARE = 0.1
"""While the disk stays too full, a round follows after `AGAIN_S`, but the rounds take at most this share of the time."""
UNSEEN_S = 35.0
"""Btrfs shows the space of a deleted file only after its next commit, which comes every 30 s."""


class Cleaner:
    """Applies retention to one open store. Only one round runs at a time, and it removes segments from the oldest on."""

    def __init__(self, host: Host, durability: Durability, clock_file: ClockFile, written: Watermark) -> None:
        self.policy = RetentionPolicy()
        """A broker replaces it with its own before the first round."""
        self.rounds = 0
        self.level = Pressure.NONE
        """How full the disk was in the last round."""
        self.refuses_for_others = False
        """Puts are refused for the policy's reason, and not for this disk."""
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
        self._written = written
        self._pause = trio.CancelScope()
        self._cleans = Signal()
        self._given_ms: int | None = None
        self._asked_below = 0
        self._unseen: list[float] = []
        """When the segments were removed whose space the file system has not shown as free."""

    async def run(self) -> None:
        """Run a round every `clean_interval_s`, until cancelled. Also remove the files of deleted topics, and save the clock."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_during_rounds)
            await self._run_rounds()

    async def _watch_during_rounds(self) -> None:
        """Go on comparing the disk with its limits during a long round. With many queues, a round may take minutes."""
        while True:
            await self._cleans.wait()
            await trio.sleep(AGAIN_S)
            if self._cleaning.locked():
                self._admit()
                self._cleans.set()

    async def _run_rounds(self) -> None:
        while True:
            began = trio.current_time()
            self._pause = trio.CancelScope()
            with suppress(DiskFull, ConfigError):  # no space, descriptor or permission: the next round tries again
                self.on_round()
                await self.clear_removed()
            await self.policy.before_round()
            gone = 0
            with suppress(DiskFull):  # on some file systems even an overwrite needs space: the next round tries again
                gone = await self.expire()
            with suppress(DiskFull):
                await self.policy.after_round()
            if trio.current_time() >= self._noted_s + NOTE_S:
                with suppress(DiskFull):
                    await self.note_clock()
            with self._pause:
                await self._wait(trio.current_time() - began, gone)

    def wake(self) -> None:
        """Start the next periodic round without a pause."""
        self._pause.cancel()

    def free_below(self, end: int) -> None:
        """Remove the segments below this log offset in the next round, as on a full disk. A slave with a fuller disk needs that."""
        if end > self._store.min_phy:
            self._asked_below = max(self._asked_below, end)
            self.wake()

    async def _wait(self, took_s: float, gone: int) -> None:
        """Pause after a round that took `took_s`, and has removed `gone` segments."""
        config = self._store.config
        pause_s = config.clean_interval_s
        if self.level is Pressure.FORCE or not self._store.writable:
            pause_s = 0 if gone >= config.delete_batch_max else min(pause_s, max(AGAIN_S, took_s / AGAIN_SHARE))
        total, _ = self._host.disk.space(config.commit_log_path)
        with trio.move_on_after(pause_s), suppress(OffsetOutOfRange):  # a truncation ends the wait for the log
            if not total or not (self._store.writable or self._store.follows):
                await trio.sleep_forever()
            # The indexes grow too, so the log gets only half of the way to the limit.
            left = min(config.disk_force_ratio, config.disk_warn_ratio) - self._host.disk.usage(config.commit_log_path)
            await self._written.reach(self._written.value + max(1, round(total * max(GROWTH_MIN, left / 2))))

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
            self.rounds += 1
            self._cleans.set()
            self._given_ms = now_ms
            level = self._admit().level
            self.policy.begin_round(is_filling=level is not Pressure.NONE)
            gone = 0
            asked = max(0, self._asked_below - self._store.min_phy) // self._store.log.segment_size
            self._asked_below = 0
            if at_once or asked or level is not Pressure.NONE or (is_hour if due is None else due):
                gone = await self._clean(at_once, asked)
            await self.policy.end_round()
            self._admit()
            return gone

    async def _clean(self, at_once: bool, asked: int) -> int:
        """Plan how many segments may go, then remove them one by one. The caller holds `_cleaning`.

        The plan has these numbers, each counted from the oldest segment:

        - `asked`: segments that a slave needs gone.
        - `expired`: segments that are old enough.
        - `reach`: those that this and the next rounds want to remove. For a full disk or `at_once`, these are all.
        - `count`: the most that this round removes.

        Other tasks run while the round waits for the disk, so the reasons are checked again before each removal.
        """
        store = self._store
        size = store.log.segment_size
        start = store.min_phy
        truncations = self._durability.truncations
        forced = at_once or self.level is Pressure.FORCE
        ages = await self.segment_ages()
        planned_by = store.config
        expired = count_expired(planned_by, ages)
        if not planned_by.clean_forcibly:
            asked = 0  # the expired segments are all that may go
        due = len(ages) if forced else min(max(expired, asked), len(ages), await self._unneeded())
        reach = len(ages) if asked else due
        count = min(due, planned_by.delete_batch_max)
        if count:
            # A full disk may need only one segment, so the policy is not asked for all that force would allow.
            wanted = count if at_once else min(count, max(expired, asked, 1))
            kept = await self.policy.kept_from(store.min_phy + wanted * size)
            count = max(0, min(count, (kept - store.min_phy) // size))
        # The log would begin above the durable flush mark. After a power cut, recovery would conclude that the first file was lost.
        if count and store.min_phy + count * size > self._durability.durable_flushed:
            await self._durability.marks.save()
        gone = 0
        # Unexpired segments go only for `at_once`, for a slave, or as long as the disk is too full.
        while gone < count and (gone < max(expired, asked) or at_once or self._pressure().level is Pressure.FORCE):
            if not (at_once or await self.policy.may_remove(store.log.segments[0].end, start + reach * size)):
                break
            if not await self._remove_oldest(partial(self._is_still_spare, planned_by, truncations, forced=forced, asks=not at_once)):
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

    def now_ms(self) -> int:
        """The time by which the present round counts ages."""
        return self._clock.now_ms() if self._given_ms is None or not self._cleaning.locked() else self._given_ms

    async def segment_ages(self) -> list[int | None]:
        """Return `Store.segment_ages`, after reading the time of each segment's first record without blocking the event loop."""
        store = self._store
        async for segment in paced([segment for segment in store.log.segments if segment.begun_ms is None]):
            await loaded(store.disk, partial(store.begun_ms, segment, 0))
        return store.segment_ages(self.now_ms())

    def _is_still_spare(self, planned_by: StoreConfig, truncations: int, *, forced: bool, asks: bool) -> bool:
        """Whether the round's plan still allows the removal of the oldest segment. This check never waits.

        While a round waits, an operator may raise the retention or reset a group, a slave may connect, or the log may be truncated.
        `planned_by` and `truncations` are the configuration and the number of truncations at the time of the plan. `asks`: the policy has
        a say.
        """
        if self._store.config != planned_by or self._durability.truncating or self._durability.truncations != truncations:
            return False
        if asks and self.policy.may_keep_more():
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
        total, free = disk.space(log.folder)
        log.drop_first()
        await disk.freed()
        if total and disk.space(log.folder)[1] < free + log.segment_size // 4:
            self._unseen.append(trio.current_time())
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
        store = self._store
        config = store.config
        total, _ = self._host.disk.space(config.commit_log_path)
        usage = self._host.disk.usage(config.commit_log_path)
        reserved = reserved_for_waiting(config, total) if self.level is Pressure.FORCE and self.policy.is_full_of_waiting() else 0
        unindexed = self._too_much_unindexed()
        own_refusal = found.refuse or unindexed
        if own_refusal is None and reserved and usage + reserved > config.disk_warn_ratio:
            own_refusal = f"the disk is {usage:.0%} full, and waiting messages need the rest for their delivery: wait, or free some space"
        store.refuse_writes = own_refusal or self.policy.refusal()
        self.refuses_for_others = own_refusal is None and store.refuse_writes is not None
        room = room_for_deliveries(config, usage + reserved) if unindexed is None else -1
        store.deliver_until = store.max_phy + room * total if total else copysign(inf, room)
        is_stuck = not store.may_deliver and unindexed is None and self.policy.waits_for_deliveries()
        store.deliver_below = store.log.segments[0].end if is_stuck and may_deliver_oldest(config, usage) else 0
        return found

    def _pressure(self) -> DiskVerdict:
        disk = self._host.disk
        config = self._store.config
        total, _ = disk.space(config.commit_log_path)
        usage = disk.usage(config.commit_log_path)
        self._unseen = [removed_at for removed_at in self._unseen if trio.current_time() < removed_at + UNSEEN_S]
        # The space may never come, for example if a snapshot shares the blocks. So it counts only well below the limit for sends.
        if self._unseen and total and usage < (config.disk_force_ratio + config.disk_warn_ratio) / 2:
            usage -= len(self._unseen) * config.segment_size / total
        return pressure(config, usage, total, self.policy.why_kept())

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
        """How many of the oldest segments no slave needs (`RetentionPolicy.needs`)."""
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
