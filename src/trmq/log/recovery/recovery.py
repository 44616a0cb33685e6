"""Recovers a store after any kind of stop.

The caller holds the process lock (ref:store#S17). Before it serves, it syncs the returned files and folders and saves the marks. Each of
these steps can be repeated after a crash (P-REC-6):

1. Choose the checkpoint. Ours is used if it is valid and Apache did not run since (`Checkpoints.foreign`). Else Apache's rules apply.
2. Find the log's end. After a clean stop it is at the mark, and recovery is done unless a queue's folder is missing (`queue_ends`). Else
   scan from the start point to the first bad record.
3. Check that end. A bad record below the proven mark raises `CorruptRecord`, and nothing is changed (ref:store#S21). So does one above
   the mark that is no torn write, if good records follow. With Apache's checkpoint, a bad record is corruption if good records follow
   that are older than the checkpoint's time.
4. Rebuild queue units and index entries of the scanned records. A queue that contradicts the log is rebuilt from the log's start.
5. Make the end final: zero the bytes after it, remove later segments (ref:store#S6), and write the unproven bytes again (ref:store#S15:
   after a failed sync the page cache shows bytes that the disk never got).

The *marks* are the offsets in our checkpoint. A *foreign* store is one without valid marks: Apache's broker has run on it, or it has no
checkpoint of ours.

With our checkpoint the start point is min(queues, index). For Apache's see `queues_start`. The scan runs in `slices`.

An empty commit log beside existing queues is refused: going on would hand out queue offsets again that consumers have seen (ref:store#S22).

Source: `CommitLog#recoverNormally`, `#recoverAbnormally`; ref:store#6. Upholds P-REC-1 to P-REC-8, P-CQ-6.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile

import attrs
from msgspec.structs import replace

from trmq.common.inner_batch import inner_count
from trmq.common.remedies import COPY_OR_GIVE_UP, NEW_COPY
from trmq.errors import CorruptRecord, StoreMismatch, Unreadable
from trmq.host import Disk, File
from trmq.log.base.config import StoreConfig
from trmq.log.base.damage import Damaged
from trmq.log.base.deleted_topics import read_deleted_topics
from trmq.log.base.dispatch import INNER_TAGS, UNINDEXED, UNQUEUED, tags_and_keys
from trmq.log.base.index_files import UNIT, UNIT_SIZE, CorruptIndex, remove_checks
from trmq.log.base.results import FRONT_SIZE, record_front
from trmq.log.commitlog.checksums import checks_until
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import Scanned, parse_record
from trmq.log.commitlog.scan import Scan, ScannedRun, end_after_damage, good_after
from trmq.log.commitlog.segment import load_segments
from trmq.log.consumequeue.batch_queues import batch_queue_ends
from trmq.log.consumequeue.log_units import LogUnits
from trmq.log.consumequeue.queue_ends import Ends, distance, first_file, read_ends
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.consumequeue.queue_repair import QueueRepair
from trmq.log.consumequeue.queue_starts import Starts, read_starts
from trmq.log.consumequeue.queue_table import UNKNOWN_END, QueueIndexSet
from trmq.log.durability.checkpoint import ABORT_PATH, Checkpoints, Marks
from trmq.log.durability.slices import Slices, Step
from trmq.log.index.key_index import Indexed, KeyIndex
from trmq.log.recovery.end_check import EndCheck
from trmq.log.recovery.log_end import LogEnd
from trmq.log.recovery.reused_offsets import drop_reused
from trmq.log.store import QUEUE_FOLDER, Store
from trmq.message import INNER_BATCH, TRANSACTION_MASK

INDEX_FOLDER = "index"
APACHE_MARGIN_MS = 3000
"""After a crash of Apache's broker, only records this much older than its checkpoint count as durable. See `queues_start`."""


@attrs.frozen
class RecoveryReport:
    """What recovery has found and done. `scanned_from` and `end` are log offsets, and `records` counts the scanned records."""

    how: str
    """The kind of the last stop: new, clean, trmq (an unclean stop of trmq, or missing indexes), apache-clean or apache-dirty."""
    scanned_from: int
    end: int
    records: int
    cut: str | None
    """Why the log ends where it does, None if only zeros follow."""
    rebuilt_queues: tuple[tuple[str, int], ...]
    replaced: int = 0
    """Messages that are in no queue, because a later record has their queue offset. See `reused_offsets`."""
    has_cut_bytes: bool = False
    """Something followed the log's end. That is a torn write, or damage among records that were flushed after the last durable mark."""
    has_lost_durable: bool = False
    """The log ends before records that were proven durable."""


class DamagedLog(CorruptRecord):
    """Recovery has met a damaged record at log offset `at`, and the log is known to go on to `durable_end`."""

    def __init__(self, text: str, at: int, durable_end: int) -> None:
        super().__init__(text)
        self.at = at
        self.durable_end = durable_end


@attrs.define
class Recovered:
    """A recovered store. Before using it, sync `files`, then `folders`, and call `checkpoints.save`."""

    store: Store
    checkpoints: Checkpoints
    files: list[File]
    folders: list[str]
    report: RecoveryReport
    void: Marks | None = None
    """Lowered marks, set if indexes are being rebuilt. Save them before any index is written."""
    building_from: int | None = None
    """Set for a foreign store. Pass it to `checkpoints.note_building` before any index is written."""


class Recovery(Slices):
    """Loads and recovers the store on `disk`, in `steps`. Raises `StoreMismatch`, `CorruptRecord`.

    Each kind of stop has its own case (`_new`, `_clean`, `_unclean`), and all cases decide by the same marks and queue ends. In the
    methods, `queues_from` and `index_from` are the log offsets from which queue units and key index entries are built again.
    """

    def __init__(self, disk: Disk, config: StoreConfig, now_ms: Callable[[], int], *, ends_at: int | None = None) -> None:
        """`ends_at` lets the log end at a damaged record below the proven mark."""
        files_max = min(config.open_files_max, disk.files_max // 4)
        self.indexes = QueueIndexSet(disk, QUEUE_FOLDER, config.queue_units, open_files_max=files_max)
        self.disk = disk
        self.config = config
        self.now_ms = now_ms
        self.rebuilt: tuple[tuple[str, int], ...] = ()
        self.replaced = 0
        self.folders: dict[str, None] = {}
        """The folders that need a sync, as an ordered set."""
        self.checkpoints = Checkpoints(disk)
        self.foreign = self.checkpoints.foreign()
        self.marks = self.checkpoints.marks if self.checkpoints.marks is not None and not self.foreign else Marks()
        self.ends_at = ends_at
        if ends_at is not None and not self.foreign:
            marks = self.marks
            # After a crash, the next start must meet the damage again, because queue files may still have units beyond it.
            self.void = replace(marks, clean=False, queues=0, index=min(marks.index, ends_at))
            queues = min(marks.queues, ends_at)
            self.marks = replace(self.void, flushed=min(marks.flushed, ends_at), queues=queues)
        self.dirty_stop = disk.exists(ABORT_PATH)
        self.ends = read_ends(disk)
        self.deleted = read_deleted_topics(disk)
        """For each deleted topic: the log offset below which its records belong in no queue."""
        self.broken: set[tuple[str, int]] = set()
        """The queues that `_rebuild` must build from the log's start."""
        self.queues: dict[tuple[str, int], QueueIndex] = {}
        """The queues that have units of scanned records."""

    def steps(self) -> Generator[Step, None, Recovered]:
        """Run the recovery, and return its result. The caller carries out each `Step` before it takes the next: see `slices`."""
        self._load_log()
        if self.foreign:
            remove_checks(self.disk)
        self.indexes.load(clean=not (self.foreign and self.dirty_stop))
        if not self.foreign and self.log.segments:
            self.indexes.ledger.load(self.marks.incarnation, self.marks.queues, self.log.min_phy)
        self.indexes.check_end = EndCheck(self.log, self.marks.queues, self.deleted, self.config.queue_units)
        self.index = self._load_index() if self.config.index_enabled else None
        if not self.log.segments:
            return self._new()
        self.indexes.min_phy = self.log.min_phy
        if not self.foreign and self.marks.clean and self._ends_at(self.marks.flushed) and not self._indexes_missing():
            return self._clean()
        return (yield from self._unclean())

    def _load_log(self) -> None:
        """Check the configured file sizes against the store, and open the log's segments."""
        disk = self.disk
        config = self.config
        for name in disk.names("trmq"):
            if name.startswith("spare-segment"):  # earlier versions made segments ahead of time
                disk.remove(f"trmq/{name}")
                self.folders["trmq"] = None
        self._check_segment_size()
        self._check_file_size()
        folder = config.commit_log_path
        proven = None if self.foreign else self.marks.flushed
        short_from = self.checkpoints.flushed_at_crash(config.segment_size)
        segments, changed = load_segments(disk, folder, config.segment_size, proven, self.marks.write_limit, short_from)
        if changed:
            self.folders[folder] = None
        self.log = CommitLog(disk, folder, config.segment_size, segments)
        self.log.open.durable = 1 << 62  # the log is only read until `_finish`
        self.log_end = LogEnd(self.log, self.marks, foreign=self.foreign)

    def _check_segment_size(self) -> None:
        """Raises `StoreMismatch` if the log was written with another segment size than the configured one."""
        disk = self.disk
        config = self.config
        there = self.marks.flushed or disk.names(config.commit_log_path)  # an empty store may change its size, as a new slave must
        if there and self.marks.segment_size not in (0, config.segment_size):
            raise StoreMismatch(
                f"this data directory was written with segments of {self.marks.segment_size} bytes but mappedFileSizeCommitLog is "
                f"{config.segment_size}; set mappedFileSizeCommitLog={self.marks.segment_size}"
            )

    def _check_file_size(self) -> None:
        """Raises `StoreMismatch` if the queue files have another size than the configured one.

        No start succeeds with files of two sizes. A short file alone proves nothing: a crash of trmq may leave one.
        """
        found = first_file(self.disk, QUEUE_FOLDER)
        wanted = self.config.queue_units * UNIT_SIZE
        if found is None or found[1] == wanted:
            return
        path, size = found
        # `whole`: no crash of trmq can have left this file short, so its size is the one that the store was written with.
        if self.foreign:
            whole = not self.dirty_stop or not self.checkpoints.abort_is_ours()
        else:
            whole = self.marks.clean if self.ends is None else self.ends.file_size == size
        # The file may be short. But the names of queue files are multiples of their size, and these names do not fit the setting.
        if not whole and size < wanted and (apart := distance(self.disk, QUEUE_FOLDER)) % wanted:
            size = apart if apart % size else size
            whole = True
        if size > wanted or whole:
            raise StoreMismatch(
                f"{path} has {size} bytes but mappedFileSizeConsumeQueue is {wanted}; set mappedFileSizeConsumeQueue={size}, the size "
                "this data directory was written with"
            )

    def _known_ends(self) -> Ends:
        """The queue ends of the last stop. Empty unless it was a clean stop of trmq."""
        ends = self.ends
        marks = self.marks
        if ends is None or not marks.clean or (ends.incarnation, ends.flushed) != (marks.incarnation, marks.flushed):
            return {}
        return ends.ends

    def _load_index(self) -> KeyIndex:
        index = KeyIndex(self.disk, self.now_ms, INDEX_FOLDER, self.config.index_slots, self.config.index_entries)
        clean = not self.dirty_stop if self.foreign else self.marks.clean
        trusted_ms = self.checkpoints.apache.index_ms if self.foreign and self.dirty_stop else None
        # Retention or a truncation may have removed other files since the ledger was saved.
        spans = self.indexes.ledger.index_files
        needed = [path for path, (first, last) in spans.items() if first < self.marks.index and last >= self.log.min_phy]
        index.load(clean=clean, trusted_ms=trusted_ms, needed=needed)
        return index

    @property
    def _index_gone(self) -> bool:
        """Whether the key index has lost entries: all its files are missing, or one was dropped as unusable."""
        return self.index is not None and ((self.marks.has_index and not self.index.paths) or self.index.rebuild_from is not None)

    # --- a new store, a clean stop

    def _new(self) -> Recovered:
        """Finish a store whose log has no segment. Raises `StoreMismatch` if the store has had messages."""
        if self.marks.flushed or self.indexes.keys():
            raise StoreMismatch(
                f"{self.config.commit_log_path}/ contains no segment but {QUEUE_FOLDER}/ or the checkpoint shows that there were "
                "messages; mount the log's disk, restore a backup, or start with an empty data directory (queue offsets would begin at 0 "
                "again)"
            )
        if self.index is not None:
            self.index.truncate(0)  # a power cut may have removed the first segment but not its keys
        return self._finish("new", 0, Scan(self.log, 0), 0)

    def _clean(self) -> Recovered:
        """Finish a store that trmq has closed in order. The log is not scanned."""
        if self.ends is not None:
            self.indexes.expect(self._known_ends(), self.ends.min_phy)
        self.indexes.closed_below = self.marks.flushed
        scan = Scan(self.log, self.marks.flushed)
        scan.last_store_ms = self.marks.last_store_ms
        return self._finish("clean", self.marks.flushed, scan, None)

    def _ends_at(self, end: int) -> bool:
        """Whether the log can end at `end`, because no record begins there.

        Raises `CorruptRecord` if `end`, which was proven durable, is outside the files.
        """
        last = self.log.segments[-1]
        if end > last.end or end < self.log.min_phy:
            raise CorruptRecord(
                f"{last.path}: the log ends at {last.end} but bytes up to {end} had been flushed to the disk; {COPY_OR_GIVE_UP}"
            )
        segment = self.log.segment_at(end)
        return segment is None or not any(segment.file.read_at(end - segment.base, 8))

    def _indexes_missing(self) -> bool:
        """Whether queues or the key index need a scan of the log, although the stop was clean."""
        queues_gone = self.marks.has_queues and not self.indexes.keys()
        return queues_gone or self._index_gone or self.marks.queues < self.marks.flushed or bool(self._lost())

    def _lost(self) -> set[tuple[str, int]]:
        """Queues whose folders were there at the clean stop and are not now."""
        return set(self._known_ends()).difference(self.indexes.keys())

    # --- all other cases

    def _unclean(self) -> Generator[Step, None, Recovered]:
        """Scan the log from the start points, find its end, and bring the queues and the key index in line with it."""
        queues_from, index_from = self._start_points()
        self.indexes.closed_below = queues_from
        lost = self._queues_to_restore(queues_from)
        least_ends = self._take_batch_queues() if self.foreign else self._take_unsaved_queues()
        least_ends = self._take_vanished_queues(queues_from) | least_ends
        start = max(self.log.min_phy, min(queues_from, index_from))
        scan = self._begin_scan(start, queues_from, index_from)
        rewrite_from = yield from self._replay(scan, queues_from, index_from)
        self._may_end(scan)
        if self.index is not None:
            self.index.truncate(scan.end)
        if self.ends_at is not None:
            yield from self.save_void()
            self._truncate_queues(scan.end)
        self.indexes.recovered_end = scan.end
        yield from self._check_deleted()
        if self.broken:
            yield from self._rebuild(scan.end)
        self._restore_ends(lost)
        for key, end in least_ends.items():
            if not (queue := self.indexes.get_or_create(*key)).max_offset and end:  # all its messages have expired
                queue.begin_at(end)
        how = "trmq" if not self.foreign else "apache-dirty" if self.dirty_stop else "apache-clean"
        recovered = self._finish(how, start, scan, scan.end if rewrite_from is None else rewrite_from)
        recovered.void, recovered.building_from = (None, queues_from) if self.foreign else (self.void, None)
        return recovered

    def _queues_to_restore(self, queues_from: int) -> set[tuple[str, int]]:
        """The queues that may have lost their files since a clean stop. `_restore_ends` checks them after the scan.

        If the scan begins at the log's start, these are all known queues. Otherwise they are those without a folder, and they are marked
        as `broken`, because the scan does not reach their older records.
        """
        lost = set(self._known_ends())
        if queues_from > self.log.min_phy:
            lost = self._lost()
            if self.ends is not None:
                self.indexes.expect(self._known_ends(), self.ends.min_phy)
            self.broken |= lost
        return lost

    def _take_vanished_queues(self, queues_from: int) -> Starts:
        """Mark the queues as `broken` that the ledger has and the disk has not. Returns their ends."""
        rows = self.indexes.ledger.rows
        vanished = sorted(rows.keys() - self.indexes.closed)
        # A row from `queue_ends` does not say where its last record is.
        end_phys = {key: UNKNOWN_END if (phy := rows[key].end_phy) is None else phy for key in vanished}
        deleted = {key for key in vanished if end_phys[key] <= self.deleted.get(key[0], -1)}
        ends = {key: rows[key].end for key in vanished if key not in deleted and rows[key].end}
        if queues_from > self.log.min_phy:
            self.broken.update(key for key in ends if end_phys[key] > self.log.min_phy)
        self.indexes.ledger.drop(deleted)
        return ends

    def _truncate_queues(self, phy: int) -> None:
        """Open all queues, and drop their units from log offset `phy` on. Damaged ones are removed, and marked as `broken`."""
        keys = self.indexes.keys()
        for key in keys:
            try:
                self.indexes.get_or_create(*key).truncate(phy)
            except CorruptIndex:
                self.queues.pop(key, None)
                self.indexes.remove_queue(*key)
                self.broken.add(key)

    def _take_unsaved_queues(self) -> Starts:
        """Remove the queues that a full disk has kept from being saved, so that their files end before the log's start.

        The scan begins at the log's start, and builds them again. Returns the queue offset at which each goes on if it has no record
        left.
        """
        min_phy = self.log.min_phy
        starts = read_starts(self.disk, min_phy) if self.marks.queues < min_phy else {}
        starts = {key: offset for key, offset in starts.items() if self.deleted.get(key[0], 0) < min_phy}
        for key in starts:
            self.indexes.remove_queue(*key)
        return starts

    def _take_batch_queues(self) -> dict[tuple[str, int], int]:
        """Mark the queues of Apache's batch topics as `broken`, so that they are built from the log. Returns their max offsets."""
        ends = batch_queue_ends(self.disk)
        for key, end in ends.items():
            with suppress(CorruptIndex, Unreadable):  # Apache's folder stays after a takeover, so our own queue may be further
                if (own := self.indexes.get(*key)) is not None:
                    ends[key] = max(end, own.max_offset)
            self.indexes.remove_queue(*key)  # an interrupted start may have left a part
        self.broken.update(ends)
        return ends

    def _begin_scan(self, start: int, queues_from: int, index_from: int) -> Scan:
        """Drop what cannot be trusted above the start points, and return the scan that begins at `start`."""
        log = self.log
        marks = self.marks
        if self.foreign:
            # Apache's broker may have truncated the log anywhere, and the old checksums would contradict its records.
            self.log_end.forget_checksums(start if self.checkpoints.marks is None else 0)
            self._truncate_queues(queues_from)
            return Scan(log, start)
        if self.index is not None:
            self.index.truncate(index_from)  # entries above the mark may be old ones whose removal a power cut undid
        # The position in the marks is for earlier releases. The scrubber may have replaced the file since it was saved.
        position = checks_until(self.disk, log.segment_at(start), start).position
        return Scan(log, start, checksum_position=position, proven=marks.flushed)

    def _replay(self, scan: Scan, queues_from: int, index_from: int) -> Generator[Step, None, int | None]:
        """Dispatch the scanned records. Returns the log offset from which they may not be durable."""
        marks = self.marks
        rewrite_from = None if self.foreign else marks.flushed
        # Indexes that the marks call durable are built again. The marks must be lowered, or a crash would leave them too high.
        if queues_from < marks.queues or index_from < marks.index:
            self.rebuilds(index_from)
        for records in self.sliced(scan.in_runs(None if self.foreign else (queues_from, index_from))):
            # A foreign store has no flush mark. The first record that is newer than Apache's checkpoint takes its place.
            if rewrite_from is None:
                flushed_ms = self.checkpoints.apache.log_ms
                rewrite_from = next((one.phy for one in records if isinstance(one, Scanned) and one.store_ms > flushed_ms), None)
            self._dispatch(records, queues_from, index_from)
            yield from self.between(records)
        return rewrite_from

    def _check_deleted(self) -> Generator[Step, None, None]:
        """Mark the queues as `broken` in which a power cut undid part of a topic's deletion.

        Their old files lie among those of the new topic with the same name.
        """
        known = self.indexes.keys() if self.deleted else ()
        for key in [key for key in known if key[0] in self.deleted and key not in self.broken]:
            try:
                self.indexes.get(*key)
            except (CorruptIndex, Unreadable):
                self.rebuilds(self.marks.index)
                yield from self.save_void()  # no record after the marks would tell the next start that this queue is missing
                self.indexes.remove_queue(*key)
                self.broken.add(key)

    def _restore_ends(self, lost: set[tuple[str, int]]) -> None:
        """Check that rebuilt queues reach their old ends. A queue whose messages have all expired keeps its numbering."""
        for key in sorted(lost):
            try:
                queue = self.indexes.get_or_create(*key)
            except CorruptIndex:  # its first use repairs it
                continue
            high = self._known_ends()[key][1]
            if queue.max_offset >= high:
                continue
            if queue.min_offset == queue.max_offset:
                queue.begin_at(high)
            else:
                raise CorruptRecord(
                    f"queue {queue.folder}: the log contains its messages up to queue offset {queue.max_offset} (exclusive) but the queue "
                    f"reached {high} when the message store was closed; run `trmq store check`; {NEW_COPY}"
                )

    def _start_points(self) -> tuple[int, int]:
        """The record boundaries from which queue units and index entries must be rebuilt."""
        log = self.log
        marks = self.marks
        if not self.foreign:
            queues = log.min_phy if marks.has_queues and not self.indexes.keys() else marks.queues
            index = self._index_start() if self._index_gone else marks.index
            return max(queues, log.min_phy), max(index, log.min_phy)
        self._truncate_queues(1 << 63)  # drops nothing, but `end_phy` must meet no damaged queue
        start = queues_start(log, self.checkpoints, self.indexes.end_phy(), dirty_stop=self.dirty_stop)
        return start, start if self.index is None else min(start, self._index_start())  # an earlier rebuild may have been interrupted

    def _index_start(self) -> int:
        """The log offset at which the remaining index files end."""
        assert self.index is not None
        return max(self.log.min_phy, self.index.end_phy if self.index.paths else 0)

    def _dispatch(self, records: Sequence[Scanned | ScannedRun], queues_from: int, index_from: int) -> None:
        """Enter scanned records into the queues and the key index, each from its start point on."""
        levels_ms = self.config.delay_levels_ms
        indexed: list[Indexed] = []
        for record in records:
            if isinstance(record, ScannedRun):
                for topic_bytes, queue_id, first, _, end, units in record.units if record.phy >= queues_from else ():
                    self._put_units(topic_bytes.decode(), queue_id, first, end, units, queues_from)
                if record.keys and record.phy >= index_from:
                    indexed.append(record.keys)
                continue
            phy, _, topic, _, _, sys_flag, store_ms, properties, _ = record
            transaction = sys_flag & TRANSACTION_MASK
            tags, keys = tags_and_keys(topic, properties, store_ms, levels_ms)
            if phy >= queues_from and transaction not in UNQUEUED:
                self._put_unit(record, tags, queues_from)
            if keys and phy >= index_from and transaction not in UNINDEXED:
                indexed.append((topic, keys, phy, store_ms))
        if indexed and self.index is not None:
            self.index.put_all(indexed)
            while self.index.put_more():
                pass

    def _put_units(self, topic: str, queue_id: int, first: int, end: int, units: bytes, queues_from: int) -> None:
        """Put the consecutive units of one queue from a `ScannedRun`. `first` is their first queue offset.

        They go through `_put_unit` one by one, until the queue ends with one of them. The others are then added with one call.
        """
        for number, (phy, size, tags) in enumerate(UNIT.iter_unpack(units), 1):
            self._put_unit(Scanned(phy, size, topic, queue_id, first + number - 1, 0, 0, b"", 0), tags, queues_from)
            queue = self.queues.get((topic, queue_id))
            rest = units[number * UNIT_SIZE :]
            if rest and queue is not None and (queue.max_offset, queue.end_phy) == (first + number, phy + size):
                queue.extend(first + number, phy + size, end, rest)
                return

    def _put_unit(self, record: Scanned, tags: int, queues_from: int) -> None:
        """Add a scanned record to its queue. A queue that contradicts the record is removed, and marked as `broken`."""
        phy, _, topic, queue_id, queue_offset, *_ = record
        key = (topic, queue_id)
        # The topic was deleted after this record.
        if phy < self.deleted.get(topic, 0):
            return
        queue = self.queues.get(key)
        try:
            if queue is None:
                if key in self.broken:
                    return
                queue = self.queues[key] = self.indexes.resume(topic, queue_id, queue_offset, queues_from)  # units above may be torn
            # The queue is empty, but this is not its first message. The earlier ones may be in the log before the scan's start.
            if not queue.max_offset and queue_offset and queues_from > self.log.min_phy:
                raise CorruptIndex(f"queue {key}: its files are gone, although the log has its messages")
            self.replaced += queue_offset < queue.max_offset and drop_reused(self.log, queue, topic, queue_id, queue_offset, phy)
            _append(queue, record, tags)
        except (CorruptIndex, Unreadable):
            self.queues.pop(key, None)
            self.indexes.remove_queue(*key)
            self.broken.add(key)

    def _may_end(self, scan: Scan) -> None:
        """Check that the log may end where the scan stopped. Raises `CorruptRecord` if durable records follow that point."""
        log = self.log
        end = scan.end
        segment = log.segment_at(end) or log.segments[-1]
        where = f"{segment.path}: damaged at byte {end - segment.base} (log offset {end}): {scan.reason or 'no record'}"
        remedy = (
            "so the log is not truncated, to avoid losing messages; run `trmq store check`; "
            f"{NEW_COPY if self.foreign else COPY_OR_GIVE_UP}"
        )
        if not self.foreign and end < self.marks.flushed:
            text = f"{where}; everything below log offset {self.marks.flushed} had been flushed to the disk, {remedy}"
            raise DamagedLog(text, end, self.marks.flushed)
        if not self.foreign and end != self.ends_at and (good_end := end_after_damage(log, scan)) is not None:
            raise DamagedLog(f"{where}; intact records follow up to log offset {good_end}, {remedy}", end, good_end)
        if self.foreign and end != self.ends_at and (found := good_after(log, end, self.checkpoints.apache.log_ms)) is not None:
            later = log.segment_at(found)
            assert later is not None
            size = int.from_bytes(later.file.read_at(found - later.base, 4), "big")
            raise DamagedLog(f"{where}; a durable record follows at log offset {found}, {remedy}", end, found + size)

    def _rebuild(self, end: int) -> Generator[Step, None, None]:
        """Build the broken queues again from the first record kept."""
        again = self.broken
        self.broken = set()
        self.rebuilds(self.marks.index)
        scan = Scan(self.log, self.log.min_phy, checksum_position=None if self.foreign else 0, check_body=False)
        for records in self.sliced(takewhile(lambda record: record.phy < end, scan)):
            for record in records:
                if (record.topic, record.queue_id) in again:
                    self._put_again(record)
            yield from self.between(records)
        if scan.end < end:  # the queues would lack the later records and reuse their offsets
            self._may_end(scan)
        self.rebuilt = tuple(sorted(again))

    def _put_again(self, record: Scanned) -> None:
        """Add a record to a queue that is being rebuilt. Raises `CorruptRecord` if the log itself skips queue offsets."""
        if record.phy < self.deleted.get(record.topic, 0) or record.sys_flag & TRANSACTION_MASK in UNQUEUED:
            return
        tags, _ = tags_and_keys(record.topic, record.properties, record.store_ms, self.config.delay_levels_ms)
        queue = self.indexes.get_or_create(record.topic, record.queue_id)
        self.replaced += drop_reused(self.log, queue, record.topic, record.queue_id, record.queue_offset, record.phy)
        try:
            _append(queue, record, tags)
        except CorruptIndex as error:
            raise CorruptRecord(f"the log itself skips queue offsets: {error}; run `trmq store check`; {NEW_COPY}") from None

    def _finish(self, how: str, start: int, scan: Scan, rewrite_from: int | None) -> Recovered:
        """Make the scan's end the end of the log, and build the `Store`.

        The bytes from `rewrite_from` on are not proven durable, and are written again. Only `_clean` passes None.
        """
        log = self.log
        end = scan.end
        self.log_end.make_final(scan, rewrite_from)
        store = Store(self.disk, self.config, self.now_ms, log, self.indexes, self.index)
        deleted = self.deleted
        source = LogUnits(log, self.config.delay_levels_ms)
        self.indexes.repair = QueueRepair(source, lambda topic: deleted.get(topic, 0))
        self.indexes.ledger.begin(1 if self.checkpoints.marks is None else self.checkpoints.marks.incarnation + 1)
        if self.index is not None:
            self.index.lacks_record = partial(_lacks_record, log)
        store.last_store_ms = scan.last_store_ms or self.marks.last_store_ms
        report = RecoveryReport(
            how,
            start,
            end,
            scan.records,
            scan.reason,
            self.rebuilt,
            self.replaced,
            has_cut_bytes=self.log_end.has_cut_bytes,
            has_lost_durable=self.ends_at is not None,
        )
        return Recovered(store, self.checkpoints, list(self.log_end.files.values()), list(self.folders | self.log_end.folders), report)


def _append(queue: QueueIndex, record: Scanned, tags: int) -> None:
    """Add a record's unit to its queue. An inner batch gets one unit for each of its messages."""
    phy, size, _, _, queue_offset, sys_flag, _, properties, _ = record
    if sys_flag & INNER_BATCH and (count := inner_count(sys_flag, queue_offset, properties)):
        queue.extend(queue_offset, phy, phy + size, UNIT.pack(phy, size, INNER_TAGS) * count)
    else:
        queue.append(queue_offset, phy, size, tags)


def _lacks_record(log: CommitLog, phy: int) -> bool:
    """Whether the log is kept and sound at this offset, and no record begins there. It usually reads only a few bytes."""
    if phy < log.min_phy or record_front(memoryview(log.checked.raw(phy, FRONT_SIZE)), phy) is not None:
        return False
    with suppress(Damaged):
        return log.checked.record(phy) is None
    return False


def queues_start(log: CommitLog, checkpoints: Checkpoints, known: int, *, dirty_stop: bool) -> int:
    """Where the rebuild of the queues begins in a store without our checkpoint. `known` is the end of the last record in any queue.

    After a crash it is the newest segment whose first record is at least 3 s older than the log and queue times of Apache's checkpoint.
    After a clean stop it is the newest segment that begins at or below the queues' end (`>=`, ref:store#S18). Both rules assume that all
    queues are equally far. An interrupted trmq start breaks that, so it records where it began (`Checkpoints.note_building`).

    Source: `CommitLog#recoverNormally`, `#recoverAbnormally`. Upholds P-REC-6.
    """
    durable_ms = min(checkpoints.apache.log_ms, checkpoints.apache.queues_ms) - APACHE_MARGIN_MS
    building_from = checkpoints.building_from
    for segment in reversed(log.segments if known else []):
        if building_from is not None and segment.base > building_from:
            continue
        first = parse_record(segment.file.read_at(0, min(segment.size, 8 << 20)), 0, segment.size, segment.base)
        if not isinstance(first, str) and ((0 < first.store_ms <= durable_ms) if dirty_stop else segment.base <= known):
            return segment.base
    return log.min_phy
