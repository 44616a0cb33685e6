"""Seeded bugs: each takes one protection out of the real store, and some clause must notice."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Iterator
from typing import Any

import trio
from msgspec.structs import replace

from support.patching import rewrite, wrap
from support.seeded import Patch, bug
from trmq import kernel
from trmq.broker.base.commit.pending_acks import AckBoard
from trmq.errors import DiskFailed
from trmq.host import Disk
from trmq.log import opening, service, store
from trmq.log.base import config_file
from trmq.log.base.dispatch import tags_and_keys
from trmq.log.base.results import Put
from trmq.log.batch import Batch
from trmq.log.commitlog import commit_log, scan
from trmq.log.commitlog.checked import CheckedLog
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import Scanned
from trmq.log.commitlog.scan import Scan
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.durability import checkpoint
from trmq.log.durability.durability import Durability, Truncation
from trmq.log.durability.flush_schedule import FlushSchedule, WriteBackSchedule
from trmq.log.index.key_index import KeyIndex
from trmq.log.reader import StoreReader
from trmq.log.recovery import recovery
from trmq.log.recovery.log_end import LogEnd
from trmq.log.recovery.recovery import Recovered, Recovery
from trmq.log.service import StoreService
from trmq.log.store import Store

# --- flush


def reads_unchecked(patch: Patch) -> None:
    """Take the check of each read away, which would hide a bug that lets a bad record into the log."""
    patch.setattr(CheckedLog, "are_sound", lambda self, data, starts, sizes: True)
    patch.setattr(CheckedLog, "sound_end", lambda self, data, phy, strictly=False: phy + len(data))


@bug("P-FLUSH-1", "P-REC-3", stories=("quiet_days", "crash_while_writing", "crash_anywhere"))
def ack_before_fsync(patch: Patch) -> None:
    def schedule(original: Any, self: FlushSchedule, durability: Any, on_written: Any, hurry: Any) -> None:
        original(self, durability, lambda end: (on_written(end), durability.on_flushed(end)), hurry)

    wrap(patch, FlushSchedule, "__init__", schedule)


@bug("P-FLUSH-2", stories=("stalled_sync", "crash_while_writing"))
def dispatch_before_fsync(patch: Patch) -> None:
    def commit(original: Any, self: Store) -> int:
        end: int = original(self)
        self.set_confirm(end)
        return end

    wrap(patch, Store, "commit", commit)


@bug("P-FLUSH-1", "P-FLUSH-3", stories=("quiet_days",))
def sync_forgets_segment(patch: Patch) -> None:
    """Only the newest of several segments is synced."""
    wrap(patch, CommitLog, "take_dirty", lambda original, self: original(self)[-1:])


@bug("P-FLUSH-1", "P-REC-3", stories=("quiet_days", "crash_anywhere"))
def no_directory_sync(patch: Patch) -> None:
    async def flush(original: Any, self: StoreService) -> int:
        self.store.log.new_names = False
        return int(await original(self))

    wrap(patch, StoreService, "flush", flush)


@bug("P-FLUSH-6", stories=("failing_sync",))
def retry_fsync(patch: Patch) -> None:
    async def flush(original: Any, self: StoreService) -> int:
        try:
            return int(await original(self))
        except DiskFailed:
            self.durability.failure = None
            return int(await original(self))

    wrap(patch, StoreService, "flush", flush)


@bug("P-FLUSH-4", stories=("stalled_sync",))
def flush_timeout_forgotten(patch: Patch) -> None:
    wrap(patch, AckBoard, "add", lambda original, self, end, deadline, slot: original(self, end, 1e12, slot))


@bug("P-FLUSH-4", stories=("stalled_sync",))
def late_answer_twice(patch: Patch) -> None:
    """A send that timed out is answered again when the sync ends."""
    timed_out: dict[AckBoard[Any], list[Any]] = {}

    def expire(original: Any, self: AckBoard[Any], now: float) -> list[Any]:
        late: list[Any] = original(self, now)
        timed_out.setdefault(self, []).extend(late)
        return late

    wrap(patch, AckBoard, "expire", expire)
    wrap(patch, AckBoard, "advance", lambda original, self, mark: timed_out.pop(self, []) + original(self, mark))


@bug("P-FLUSH-5", stories=("quiet_days",))
def async_flush_never(patch: Patch) -> None:
    async def flusher(original: Any, self: StoreService) -> None:
        if self.config.sync_flush:
            await original(self)

    wrap(patch, StoreService, "_flusher", flusher)


@bug("P-FLUSH-5", stories=("steady_puts",))
def async_flush_waits_for_a_pause(patch: Patch) -> None:
    async def flush(original: Any, self: StoreService) -> None:
        end = -1
        while not self.config.sync_flush and end != (end := self.written.value):
            await trio.sleep(0.2)
        await original(self)

    wrap(patch, StoreService, "_flush_group", flush)


# --- the log


@bug("P-LOG-1", stories=("quiet_days",))
def wrong_phy_offset(patch: Patch) -> None:
    original = store._pack_head
    patch.setattr(store, "_pack_head", lambda *fields: original(*fields[:6], fields[6] + (fields[5] == 2), *fields[7:]))
    reads_unchecked(patch)


@bug("P-LOG-2", "P-REC-2", stories=("quiet_days", "crash_anywhere"))
def no_blank(patch: Patch) -> None:
    patch.setattr(commit_log, "blank", lambda remaining: bytes(8))


@bug("P-LOG-3", stories=("crash_while_writing", "crash_anywhere"))
def rewrite_alters(patch: Patch) -> None:
    """Recovery writes back other bytes than it read."""

    def rewrite(original: Any, self: LogEnd, start: int, end: int) -> None:
        original(self, start, end)
        segment = self.log.segment_at(start)
        if segment is not None and start + 100 < min(end, segment.end):
            segment.file.write_at(start - segment.base + 19, b"\x7f")  # the flag of the record at the mark

    wrap(patch, LogEnd, "rewrite", rewrite)


@bug("P-LOG-4", stories=("quiet_days",))
def queue_offset_skips(patch: Patch) -> None:
    def init(original: Any, self: Store, *parts: Any) -> None:
        original(self, *parts)
        dispatch, queues = self._backlog.dispatch, self.open_queues.by_key

        def dispatch_and_skip(*arguments: Any) -> None:
            dispatch(*arguments)
            for queue in queues.values():
                queue.next_offset += queue.next_offset == 2

        self._backlog.dispatch = dispatch_and_skip

    wrap(patch, Store, "__init__", init)


@bug("P-LOG-5", stories=("quiet_days",))
def refused_put_keeps_offset(patch: Patch) -> None:
    def rollback(original: Any, self: Store) -> None:
        kept = {queue: queue.next_offset for queue in self._group.queues}
        original(self)
        for queue, offset in kept.items():
            queue.next_offset = offset

    wrap(patch, Store, "rollback", rollback)


@bug("P-LOG-5", stories=("full_disk",))
def no_wipe_after_refusal(patch: Patch) -> None:
    patch.setattr(CommitLog, "_try_zero_partial_write", lambda self: None)
    patch.setattr(CommitLog, "_zero_partial_write", lambda self, end: None)


@bug("P-LOG-6", stories=("batches_at_an_edge",))
def batch_split(patch: Patch) -> None:
    def append_prepared(original: Any, self: Store, batch: Batch) -> Put:
        puts = []
        for number in range(len(batch)):
            one = copy.copy(batch)
            vars(one).update({name: column[number : number + 1] for name, column in vars(batch).items() if isinstance(column, list)})
            puts.append(original(self, one))
        batch.offsets = [put.phy_offset for put in puts]
        return Put(puts[0].phy_offset, puts[0].queue_offset, self.log.next_phy - puts[0].phy_offset)

    wrap(patch, Store, "append_prepared", append_prepared)


@bug("P-LOG-7", stories=("quiet_days",))
def answer_names_wrong_place(patch: Patch) -> None:
    """The answer to a message that rolled the segment names the offset it would have had in the old one."""

    def append(original: Any, self: Store, *args: Any, **kwargs: Any) -> Any:
        would = self.log.next_phy
        put = original(self, *args, **kwargs)
        return Put(would, put.queue_offset, put.size)

    wrap(patch, Store, "append", append)


@bug("P-LOG-8", stories=("quiet_days",))
def no_body_crc(patch: Patch) -> None:
    patch.setattr(store, "_crc32", lambda data, value=0: zlib.crc32(data, value) if value or len(data) > 200 else 0)
    reads_unchecked(patch)


# --- recovery


@bug("P-REC-1", stories=("quiet_days",))
def close_forgets_tail(patch: Patch) -> None:
    """Closing claims a clean stop without having synced the tail."""

    async def close(original: Any, self: StoreService) -> None:
        self.store.log.take_dirty = list  # type: ignore[method-assign,assignment]
        await original(self)

    wrap(patch, StoreService, "close", close)


@bug("P-REC-1", stories=("quiet_days",))
def abort_marker_stays(patch: Patch) -> None:
    async def close(original: Any, self: StoreService) -> None:
        await original(self)
        if not self.failed:
            self.host.disk.open(checkpoint.ABORT_PATH).write_at(0, b"1\n")

    wrap(patch, StoreService, "close", close)


@bug("P-REC-2", "P-REC-6", stories=("crash_in_recovery", "crash_anywhere"))
def recovery_cuts_too_much(patch: Patch) -> None:
    """Recovery treats the last good record as torn."""

    def iterate(original: Any, self: Scan, borders: Any) -> Iterator[Scanned]:
        last = None
        for record in original(self, None):
            if last is not None:
                yield last
            last = record
        if last is not None:
            self.end = last.phy

    wrap(patch, Scan, "in_runs", iterate)
    patch.setattr(Recovery, "_may_end", lambda self, scan: None)


@bug("P-REC-3", stories=("full_disk",))
def no_sync_on_recover(patch: Patch) -> None:
    """A start serves recovered records without making them durable."""

    async def settle(original: Any, recovered: Recovered, *args: Any) -> Any:
        recovered.files.clear()
        recovered.folders.clear()
        return await original(recovered, *args)

    wrap(patch, opening, "begin_use", settle)


@bug("P-FLUSH-2", stories=("failing_sync",))
def no_rewrite(patch: Patch) -> None:
    """After a failed sync, recovery trusts the page cache (ref:store#S15)."""
    patch.setattr(LogEnd, "rewrite", lambda self, start, end: None)


@bug("P-REC-4", stories=("damaged_tail",))
def no_crc(patch: Patch) -> None:
    original = scan.parse_record
    reads_unchecked(patch)
    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    patch.setattr(scan, "parse_record", lambda view, at, room, phy, *, check_body=True: original(view, at, room, phy, check_body=False))


@bug("P-REC-4", stories=("damaged_tail",))
def no_private_checksum(patch: Patch) -> None:
    patch.setattr(scan, "read_groups", lambda disk, base, position=0: [])


@bug("P-REC-4", stories=("damaged_proven",))
def cuts_proven(patch: Patch) -> None:
    """Damage below the durable mark is cut away like a torn tail (ref:store#S21)."""
    patch.setattr(Recovery, "_may_end", lambda self, scan: None)


@bug("P-REC-3", stories=("old_checksums", "full_disk"))
def stale_witness(patch: Patch) -> None:
    """Checksum groups that were cut off may come back."""
    patch.setattr(CommitLog, "take_stale_checks", lambda self: ([], []))
    wrap(patch, LogEnd, "cut_checksums", forget_files)


def forget_files(original: Any, self: LogEnd, scan: Scan) -> Any:
    before = set(self.files)
    position = original(self, scan)
    for path in set(self.files) - before:
        del self.files[path]
    return position


@bug("P-REC-5", stories=("stale_tail", "crash_while_writing"))
def no_zero_after_cut(patch: Patch) -> None:
    patch.setattr(LogEnd, "drop_after", lambda self, end: None)


@bug("P-LOG-5", "P-REC-5", stories=("full_disk",))
def zeros_believed(patch: Patch) -> None:
    """Recovery assumes that zeros beyond the log's end in the page cache are also zeros on the disk."""

    def drop_after(self: LogEnd, end: int) -> None:
        last = self.log.segments[-1]
        if commit_log.zero_out(last.file, max(0, end - last.base), last.size):
            self.touch([last.file])

    patch.setattr(LogEnd, "drop_after", drop_after)


@bug("P-REC-1", stories=("close_while_flushing",))
def flush_can_be_cancelled(patch: Patch) -> None:
    class Lookalike:
        @staticmethod
        def CancelScope(*, shield: bool = False) -> trio.CancelScope:
            return trio.CancelScope()

        def __getattr__(self, name: str) -> Any:
            return getattr(trio, name)

    patch.setattr(service, "trio", Lookalike())


@bug("P-REC-1", stories=("first_messages_lost",))
def old_index_entries_stay(patch: Patch) -> None:
    """The key index of a store whose first segment was lost still lists its messages."""
    wrap(patch, KeyIndex, "truncate", lambda original, self, phy: original(self, phy) if phy else None)


@bug("P-REC-7", stories=("crash_while_writing", "crash_anywhere"))
def queue_overhang(patch: Patch) -> None:
    """Units of records that are not durable are written back, and recovery leaves them."""
    wrap(patch, QueueIndex, "write_back", lambda original, self, below=None, units_max=0: original(self))


@bug("P-REC-8", stories=("two_processes", "quiet_days"))
def lock_after_recovery(patch: Patch) -> None:
    async def open_store(host: Any, config: Any) -> StoreService:
        recovered = await opening.recover(Recovery(host.disk, config, host.wall_ms), service.TRIO_SCHEDULING)
        opened = StoreService(host, await opening.begin_use(recovered, host.process_id, service.TRIO_SCHEDULING), recovered.report)
        host.disk.lock(checkpoint.LOCK_PATH)
        return opened

    patch.setattr(opening, "open_store", open_store)


@bug("P-REC-9", stories=("config_replaced",))
def config_in_place(patch: Patch) -> None:
    async def persist(disk: Disk, path: str, data: bytes) -> None:
        file = disk.open(path)
        file.truncate(0)
        file.write_at(0, data)
        await file.sync()
        file.close()
        await disk.sync_directory(path.rpartition("/")[0])

    patch.setattr(config_file, "persist", persist)


# --- queues


@bug("P-CQ-1", stories=("queues_deleted", "crash_anywhere"))
def wrong_tags(patch: Patch) -> None:
    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    patch.setattr(recovery, "tags_and_keys", lambda *record: (0, tags_and_keys(*record)[1]))


@bug("P-CQ-2", "P-CQ-3", stories=("crash_while_writing", "crash_anywhere"))
def dispatch_twice(patch: Patch) -> None:
    """A queue appends units that it already has."""
    patch.setattr(QueueIndex, "truncate", lambda self, phy, followed=False: None)
    patch.setattr(QueueIndex, "resume", lambda self, end, min_phy, below: False)

    def append(original: Any, self: QueueIndex, queue_offset: int, phy: int, size: int, tags: int) -> bool:
        self.end_phy = 0
        return bool(original(self, self.max_offset, phy, size, tags))

    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    wrap(patch, QueueIndex, "append", append)


@bug("P-CQ-4", stories=("quiet_days",))
def dispatch_stops(patch: Patch) -> None:
    def set_confirm(original: Any, self: Store, offset: int, *at_once: int) -> None:
        if offset < 1500:
            original(self, offset, *at_once)

    wrap(patch, Store, "set_confirm", set_confirm)


@bug("P-CQ-5", stories=("stalled_sync", "crash_while_writing"))
def dispatch_ignores_confirm(patch: Patch) -> None:
    def commit(original: Any, self: Store) -> int:
        end: int = original(self)
        waiting, self._backlog.waiting = self._backlog.waiting, []
        self._backlog.dispatch(waiting, self.confirm, self.on_arrival)
        return end

    wrap(patch, Store, "commit", commit)


@bug("P-CQ-6", stories=("queues_deleted",))
def rebuild_differs(patch: Patch) -> None:
    """Deleted queues are built again from the checkpoint on only."""

    def start_points(original: Any, self: Recovery) -> tuple[int, int]:
        return self.marks.queues, self.marks.index

    wrap(patch, Recovery, "_start_points", start_points)
    patch.setattr(Recovery, "_indexes_missing", lambda self: False)


@bug("P-CQ-7", stories=("quiet_days",))
def max_offset_back(patch: Patch) -> None:
    """Consumers get the end of the queue's files as its max offset."""

    def pull(original: Any, self: StoreReader, *args: Any, **kwargs: Any) -> Any:
        found = original(self, *args, **kwargs)
        queue = self.find_queue(args[0], args[1])
        return found if queue is None else replace(found, max_offset=queue.index._base)

    wrap(patch, StoreReader, "pull", pull)


# --- truncation


@bug("P-REC-10", stories=("tail_truncated",))
def truncation_is_not_synced(patch: Patch) -> None:
    rewrite(patch, Truncation, "_truncate_log", "await self._durability.sync(self._durability.begin_flush())", "pass")


@bug("P-REC-11", stories=("tail_truncated",))
def truncation_keeps_the_marks(patch: Patch) -> None:
    """The checkpoint still calls the removed records durable."""
    rewrite(patch, Truncation, "lower_marks", "await self._marks.save()", "await self._marks.save(synced=self._store.max_phy)")


@bug("P-REC-12", stories=("rare_cases",))
def a_burst_reaches_the_write_limit(patch: Patch) -> None:
    rewrite(patch, FlushSchedule, "committed", "self._hurry()", "pass")


@bug("P-REC-13", stories=("rare_cases",))
def a_close_hides_a_crash(patch: Patch) -> None:
    rewrite(patch, Durability, "close", " and not self.stays_unclean", "")


@bug("P-REC-14", stories=("rare_cases",))
def the_write_back_ignores_the_amount(patch: Patch) -> None:
    rewrite(patch, WriteBackSchedule, "waits", "config.write_back_bytes,", "config.write_back_bytes_max,")
