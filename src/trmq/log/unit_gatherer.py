"""Parses copied records for a `Follower` and gathers their queue units, keys and checksums. This is a slave's hot loop."""

from __future__ import annotations

from collections.abc import Callable

from trmq import kernel
from trmq.common.inner_batch import inner_count
from trmq.common.record import BLANK_SIZE_MIN, MAGIC_BLANK
from trmq.errors import CorruptRecord, Unreadable
from trmq.log.base.dispatch import INNER_TAGS, UNINDEXED, UNQUEUED, tags_and_keys, walker
from trmq.log.base.index_files import UNIT, UNIT_SIZE, CorruptIndex
from trmq.log.base.placeholder import is_placeholder
from trmq.log.commitlog.parse import HEAD_SIZE, Scanned, parse_record
from trmq.log.commitlog.segment import BLANK, Segment
from trmq.log.index.key_index import Indexed
from trmq.log.store import Queue, Store
from trmq.message import INNER_BATCH, TRANSACTION_MASK


class UnitRun:
    """Consecutive units of one queue, gathered during one dispatch."""

    __slots__ = ("end", "first", "next", "phy", "queue", "topic", "units")

    def __init__(self, topic: str, queue: Queue | None, first: int, phy: int) -> None:
        self.topic = topic
        self.queue = queue
        """None for messages that belong to no queue any more."""
        # The queue offsets of the first unit, and of the one after the last.
        self.first = self.next = first
        # The log offsets at which the first record begins and the last one ends.
        self.phy = phy
        self.end = phy
        self.units: list[bytes] = []


class UnitGatherer:
    """Checks records and groups their units into runs, by queue. It adds nothing to an index."""

    def __init__(self, store: Store, former: Callable[[str, int], bool]) -> None:
        self.store = store
        self._former = former
        self.checked_from = 1 << 62
        """The body CRCs from this log offset on were checked before the records were written."""
        self._runs: dict[tuple[bytes, int], UnitRun] = {}
        """By topic and queue id: the run that the queue's next unit may continue."""
        self._done: list[UnitRun] = []
        """Runs that have ended, because the next queue offset was not consecutive."""

    def take_runs(self) -> list[UnitRun]:
        """The runs gathered since the last call. The runs of one queue are in log order."""
        runs = [*self._done, *self._runs.values()]
        self._done = []
        self._runs = {}
        return runs

    def walk(
        self, view: memoryview, base: int, segment: Segment, stop: int, keyed: list[Indexed], checks: list[int], *, whole: bool
    ) -> int:
        """Gather the records of `view` that begin below `stop`, and return the next log offset. Raises `CorruptRecord`.

        Their keys are added to `keyed`, and their checksums to `checks`. `view` starts at the log offset `base` and lies in one segment.
        Unless it is `whole`, its last record may be incomplete, and is left for the next call.
        """
        data = bytes(view) if kernel.compiled else b""
        phy = base
        end = base + len(view)
        room = segment.end - BLANK_SIZE_MIN
        while phy < stop and phy < end:
            # The kernel takes as many records as it can. Python takes the one at which it stops.
            if data and (found := walker().gather(data, base, room, self.checked_from, phy, stop, len(data))) is not None:
                phy, self.store.last_store_ms, more_checks, all_units, keys = found
                for units in all_units:
                    self._add_units(*units)
                checks += more_checks
                if keys:
                    keyed.append(keys)
                continue
            size, magic = BLANK.unpack_from(view, phy - base) if end - phy >= HEAD_SIZE else (HEAD_SIZE, None)
            if magic != MAGIC_BLANK and phy + size > end and not whole:
                break
            if magic is None or magic == MAGIC_BLANK:
                return base + self._blank(view, phy - base, base, segment)
            record = parse_record(view, phy - base, segment.end - phy, phy, check_body=phy < self.checked_from)
            if isinstance(record, str):
                raise CorruptRecord(f"{segment.path}: the data copied to log offset {phy} is no record: {record}")
            # Consumers get the newest writes without a check.
            if is_placeholder(view[phy - base :]):
                self.store.log.blocks.clear()
            checks.append(record.head_check)
            self._gather(record, keyed)
            phy += record.size
        return phy

    def _add_units(self, topic: bytes, queue_id: int, first: int, phy: int, end: int, units: bytes) -> None:
        """Add units that begin at queue offset `first` to their queue's run, or begin a new run if they do not continue it."""
        run = self._runs.get((topic, queue_id))
        if run is None or first != run.next:
            run = self._begin_run(topic, queue_id, first, phy)
        run.units.append(units)
        run.next = first + len(units) // UNIT_SIZE
        run.end = end

    def _begin_run(self, topic: bytes, queue_id: int, queue_offset: int, phy: int) -> UnitRun:
        """End the queue's present run, and begin the next. If the topic was deleted after this record, the run has no queue."""
        name = topic.decode()
        done = self._runs.get((topic, queue_id))
        if done is not None:
            self._done.append(done)
        try:  # a topic that is created again restarts at offset 0, so no run spans a deletion
            queue = None if self._former(name, phy) else self.store.open_queue_nowait(name, queue_id)
        except Unreadable as error:  # the queue's file is unreadable, not the log
            raise CorruptIndex(str(error)) from error
        run = self._runs[topic, queue_id] = UnitRun(name, queue, queue_offset, phy)
        return run

    @staticmethod
    def _blank(view: memoryview, at: int, base: int, segment: Segment) -> int:
        """Check the blank at `view[at:]`, which closes the segment, and return the position after it."""
        room = segment.end - base - at
        if len(view) - at < BLANK.size or BLANK.unpack_from(view, at) != (room, MAGIC_BLANK):
            raise CorruptRecord(
                f"{segment.path}: "
                f"the data copied to log offset {base + at} is neither a record nor the blank (end marker) that closes the segment"
            )
        return segment.end - base

    def _gather(self, record: Scanned, keyed: list[Indexed]) -> None:
        """Add the units and the keys of one record. An inner batch gets one unit for each of its messages."""
        phy, size, topic, queue_id, queue_offset, sys_flag, store_ms, properties, _ = record
        self.store.last_store_ms = store_ms
        transaction = sys_flag & TRANSACTION_MASK
        tags, keys = tags_and_keys(topic, properties, store_ms, self.store.config.delay_levels_ms)
        if transaction not in UNQUEUED:
            inner = sys_flag & INNER_BATCH and inner_count(sys_flag, queue_offset, properties)
            units = UNIT.pack(phy, size, INNER_TAGS if inner else tags) * (inner or 1)
            self._add_units(topic.encode(), queue_id, queue_offset, phy, phy + size, units)
        if keys and transaction not in UNINDEXED:
            keyed.append((topic, keys, phy, store_ms))
