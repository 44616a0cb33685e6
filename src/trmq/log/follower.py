"""`Follower`: writes a store whose log is copied from another broker's, byte for byte. It has two steps:

    append    writes whole records as they came, with their checksums, and moves the log's end
    dispatch  reads the log from `confirm` on, checks each record, and builds queues and key index, some 100 KiB at a time

The steps are separate because an acknowledgement waits only for the first, and because a slave that catches up receives bytes much faster
than it can parse them. After a crash, recovery dispatches the rest. Under SYNC_FLUSH only durable records are dispatched, as on a master.

Source: `DefaultHAClient#dispatchReadRequest`, `CommitLog#appendData`, `ReputMessageService`. Upholds P-HA-1, P-CQ-1, P-SLV-1.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trmq.errors import CorruptRecord, DiskFull, Unreadable
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import CorruptIndex
from trmq.log.commitlog.segment import Segment
from trmq.log.index.key_index import Indexed
from trmq.log.recovery.reused_offsets import drop_reused
from trmq.log.store import Queue, Store
from trmq.log.unit_gatherer import UnitGatherer, UnitRun

REMEMBERED_MAX = 1 << 18
"""The limit for the checksums of undispatched records in memory. Dispatch compares the records beyond it with the checksum files."""
WINDOW_SLACK = 64 * 1024
"""Dispatch reads this many extra bytes, so that its last record is usually complete."""


class Follower:
    """The only writer of a store, until `release`. Drain the store of a former master first (`StoreService.drain`)."""

    def __init__(self, store: Store, former: Callable[[str, int], bool] = lambda _topic, _phy: False) -> None:
        """`former(topic, log offset)` says whether the topic was deleted after that record was stored."""
        assert store.follows or not store.behind or store.flushed == store.confirm
        self.store = store
        self.restarted_at = -1
        """The last log offset at which a non-empty queue restarted at 0, because its topic was deleted."""
        self.begun: dict[tuple[str, int], int] = {}
        """The log offsets at which empty queues got their unit 0. The caller removes entries that it no longer needs."""
        store.follows = True
        store.follower = self
        self.released = False
        self.committed: int | None = None
        """Under an elected master: the end of the committed records, where dispatch stops. None means no such limit."""
        self.damage: CorruptRecord | None = None
        """The last `CorruptRecord` that `dispatch` has raised."""
        self._checks: list[int] = []  # the checksums of the undispatched records from log offset `_checks_from` on
        self._checks_from = store.log.max_phy
        self._checks_end = store.log.max_phy
        self._gatherer = UnitGatherer(store, former)

    @property
    def end(self) -> int | None:
        """Where the next byte goes; None while the log is empty and may begin anywhere, whether it has a segment or not."""
        log = self.store.log
        return log.max_phy if log.segments and log.max_phy else None

    def release(self) -> None:
        """Give the store back. The next `drain` or `truncate` of its service finishes this follower's dispatch and detaches it."""
        self.released = True
        self.committed = None

    def needs_segment(self, records: memoryview) -> bool:
        """Whether `append` must create a segment for these records."""
        log = self.store.log
        return not (log.segments and log.max_phy) or log.max_phy + len(records) > log.segments[-1].end

    @property
    def waiting(self) -> int:
        """Bytes that are written and may be dispatched now."""
        return self._limit - self.store.confirm

    @property
    def _limit(self) -> int:
        """The log offset up to which records may be dispatched now."""
        end = self.store.flushed if self.store.config.sync_flush else self.store.log.max_phy
        return end if self.committed is None else max(self.store.confirm, min(end, self.committed))

    def append(self, offset: int, records: memoryview) -> int:
        """Write whole records that continue the log, and return its new end. `SlaveEnd` has checked their body CRCs. Raises `DiskFull`
        (nothing was added), `DiskFailed`, or `WouldBlock`: `StoreService.settle` then waits for the write."""
        log = self.store.log
        # An empty log begins where the master's first bytes are.
        if log.max_phy != offset and self.end is None:
            log.begin_at(offset)
            self.store.flushed = self.store.confirm = offset
        assert offset == log.max_phy
        try:
            checks = log.place_raw(records)
        except DiskFull:  # no next segment: the bytes gathered before it will arrive again
            log.rollback()
            raise
        if offset < self._gatherer.checked_from:
            self._gatherer.checked_from = offset
        self._remember(offset, log.next_phy, checks)
        end = log.commit()
        if self.store.on_commit is not None:
            self.store.on_commit(end)
        return end

    def _remember(self, start: int, end: int, checks: list[int]) -> None:
        """Keep the checksums of the copied records in [start, end), so that dispatch notices if the disk gives other bytes back."""
        # The last write was refused, the log has begun elsewhere, or the slave is far behind.
        if start != self._checks_end or len(self._checks) > REMEMBERED_MAX:
            self._checks.clear()
            self._checks_from = start
        self._checks += checks
        self._checks_end = end

    # --- dispatch

    def dispatch(self, bytes_max: int) -> bool:
        """Index the records of the next `bytes_max` bytes or a little more; True if there is more to do.

        Raises `CorruptRecord` for damage that no member can repair, `CorruptIndex` if a queue contradicts the log, `DiskFull` if a
        queue cannot be opened now, or `WouldBlock` while a queue or the log waits for the disk or a repair. `confirm` stays then.
        """
        store = self.store
        log = self.store.log
        limit = self._limit
        # Keys of earlier records still wait for the key index. Work on those first.
        if store.index is not None and store.index.waiting and store.index.put_more():
            return True
        at = store.confirm
        if at >= limit:
            return False
        segment = log.segment_at(at)
        assert segment is not None
        # A part has either only records with a remembered checksum, or none.
        border = self._checks_from if at < self._checks_from else limit
        self._dispatch_part(segment, min(limit, border, segment.end), bytes_max)
        return store.confirm < limit or (store.index is not None and bool(store.index.waiting))

    def _dispatch_part(self, segment: Segment, limit: int, bytes_max: int) -> None:
        """Dispatch about `bytes_max` bytes of one segment, not beyond `limit`, and advance `store.confirm`."""
        keyed: list[Indexed] = []
        checks: list[int] = []
        start = self.store.confirm
        try:
            end = self._gather(segment, start, min(limit, start + bytes_max), limit, keyed, checks)
        except CorruptRecord as error:
            if not isinstance(error, CorruptIndex | Unreadable):
                self._check(start, min(limit, start + bytes_max))
            self.damage = error
            raise
        # After an error, the gathered units are dropped. The next call gathers the same records again.
        finally:
            runs = self._gatherer.take_runs()
        is_remembered = start >= self._checks_from and self._checks[: len(checks)] == checks
        if not is_remembered:
            self._check(start, end)
        touched = self._extend(runs)
        if end > self._checks_from:
            del self._checks[: len(checks)]
            self._checks_from = end
        self.store.confirm = end
        self._hand_over(touched, keyed)

    def _check(self, start: int, end: int) -> None:
        """Check these bytes of the log. Raises `WouldBlock` while damage is being repaired, and `CorruptRecord` if that has failed."""
        try:
            read_nowait(self.store.disk, partial(self.store.log.checked.check, start, end))
        except Damaged as damaged:
            self.damage = CorruptRecord(self.store.log.damage.describe(damaged.place))
            raise self.damage from None

    def _gather(self, segment: Segment, at: int, stop: int, limit: int, keyed: list[Indexed], checks: list[int]) -> int:
        """Walk the records that begin in [at, stop) and return their end. It reads nothing beyond `limit`."""
        while at < stop:
            there = limit - at
            view = self.store.log.blocks.just_written(at, there) or self._read_nowait(segment, at, min(there, stop - at + WINDOW_SLACK))
            went = self._gatherer.walk(view, at, segment, stop, keyed, checks, whole=len(view) == there)
            if went == at:  # a record larger than the window
                view = self._read_nowait(segment, at, min(there, int.from_bytes(view[:4], "big")))
                went = self._gatherer.walk(view, at, segment, min(stop, at + 1), keyed, checks, whole=True)
            at = went
        return at

    def _read_nowait(self, segment: Segment, at: int, size: int) -> memoryview:
        """Raises `WouldBlock` if the bytes are no longer in the page cache."""
        try:
            view = read_nowait(self.store.disk, lambda: segment.file.read_at(at - segment.base, size))
        except Damaged as damaged:
            raise CorruptRecord(str(damaged)) from None
        if len(view) < size:
            raise CorruptRecord(f"{segment.path} was truncated")
        return view

    def _extend(self, runs: list[UnitRun]) -> dict[Queue, None]:
        """Add the gathered units to their queues, and return those queues."""
        touched: dict[Queue, None] = {}
        for run in runs:
            queue = run.queue
            if queue is None:
                continue
            # The queue has a unit at this offset already: the topic was deleted and created again, or the master has used an offset twice.
            if run.first < queue.index.max_offset:
                if not run.first and run.phy >= queue.index.end_phy:
                    self.restarted_at = max(self.restarted_at, run.phy)
                self.store.indexes.removed += 1
                drop_reused(self.store.log, queue.index, queue.topic, queue.queue_id, run.first, run.phy)
            elif not run.first:
                self.begun[queue.topic, queue.queue_id] = run.phy
            queue.index.extend(run.first, run.phy, run.end, b"".join(run.units))
            queue.next_offset = queue.committed_next = queue.index.max_offset
            touched[queue] = None
        return touched

    def _hand_over(self, touched: dict[Queue, None], keyed: list[Indexed]) -> None:
        """Give the keys to the key index, and announce the new end of each queue that has got messages."""
        store = self.store
        if keyed and store.index is not None:
            store.index.put_all(keyed)
        if store.on_arrival is not None:
            for queue in touched:
                store.on_arrival(queue.topic, queue.queue_id, queue.index.max_offset)
