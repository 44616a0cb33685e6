"""Repairs damaged queue files from the log, while the store stays open.

Units without a CRC are compared with their records. Wrong units are searched in the log, from the last sound unit before them on. For a
reader, both are like a cold read: with `Disk.memory_only` it gets a `NotInMemory` whose load does the work in steps. Any other reader does
the work at once. So no reader gets an error for a damaged queue, unless the log is damaged too.

A repair needs no sync: if a power cut undoes it, the damage is found again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial

from trmq.common.damage_report import DamageReport, Finding
from trmq.common.remedies import NEW_COPY
from trmq.errors import CorruptRecord, LogError
from trmq.host import NotInMemory
from trmq.log.base.cold_reads import Unfinished
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.consumequeue.log_units import PIECE_BYTES, LogUnits
from trmq.log.consumequeue.queue_index import DUMMY, QueueIndex
from trmq.log.consumequeue.queue_ledger import Key, QueueRow

LIGHT_PREFIX = "%LMQ%"
"""The units of Apache's light queues point to records of other topics, so the log cannot confirm them."""


class Search(ABC):
    """One search in the log for units of a queue. It begins at the last sound unit below queue offset `below`, or else at `floor`."""

    def __init__(self, source: LogUnits, queue: QueueIndex, below: int, floor: int, end_phy: int) -> None:
        self.queue = queue
        self.is_over = False
        self._source = source
        self._below = below
        self._floor = floor
        self._end_phy = end_phy
        self._distance = 1
        self._at: int | None = None

    def step(self) -> bool:
        """Do the next part, and return whether the search has ended. After an error, it can be repeated."""
        if self._at is None:
            self._at = self._find_start()
        log = self._source.log
        self._at = max(self._at, log.min_phy)
        if self._at < min(self._end_phy, log.max_phy):
            runs, following = self._source.piece(self.queue.key, self._at, self._end_phy)
            for first, units in runs:
                self._take(first, units)
            self._at = following
        return self._at >= min(self._end_phy, log.max_phy)

    def _find_start(self) -> int:
        """The log offset of a sound unit below the damage. The distance doubles, because a whole file may be lost."""
        queue = self.queue
        while (offset := self._below - self._distance) >= queue.stored_from:
            unit = UNIT.unpack(queue.unchecked(offset, 1))
            if unit[0] >= self._floor and self._source.confirms(queue.key, offset, unit):
                self._begin_at_unit(offset, UNIT.pack(*unit))
                return int(unit[0])
            self._distance *= 2
        self._begin_without_units()
        return self._floor

    def end_at(self, phy: int) -> None:
        """Read no record from this log offset on."""
        self._end_phy = min(self._end_phy, phy)

    @abstractmethod
    def _begin_at_unit(self, offset: int, unit: bytes) -> None:
        """Called with the sound unit at whose record the search begins."""

    @abstractmethod
    def _begin_without_units(self) -> None:
        """Called if no sound unit precedes the damage."""

    @abstractmethod
    def _take(self, first: int, units: bytes) -> None:
        """Called with each run of the queue's units, in the order of the log."""

    @abstractmethod
    def finish(self) -> bool:
        """Apply the result, and return whether the queue was damaged."""


class UnitSearch(Search):
    """Replaces the units [first, end) in one file of an open queue."""

    def __init__(self, source: LogUnits, queue: QueueIndex, first: int, end: int, floor: int) -> None:
        self._first = first
        self._end = end
        self._old = queue.unchecked(first, end - first)
        self._new = bytearray(self._old)
        self._expired_below = first
        super().__init__(source, queue, first, floor, queue.end_phy)

    def _begin_at_unit(self, offset: int, unit: bytes) -> None:
        self._expired_below = offset

    def _begin_without_units(self) -> None:
        self._expired_below = self._end

    def _take(self, first: int, units: bytes) -> None:
        end = first + len(units) // UNIT_SIZE
        self._expired_below = min(self._expired_below, first)
        low = max(first, self._first)
        high = min(end, self._end)
        if low < high:
            part = units[(low - first) * UNIT_SIZE : (high - first) * UNIT_SIZE]
            self._new[(low - self._first) * UNIT_SIZE : (high - self._first) * UNIT_SIZE] = part
        if end >= self._end:
            self.end_at(0)

    def finish(self) -> bool:
        min_phy = self._source.log.min_phy
        # The records of the first units may have expired. Such a unit only has to look expired.
        expired = self._old[: max(0, self._expired_below - self._first) * UNIT_SIZE] if min_phy else b""
        stand_in = UNIT.pack(min_phy - 1, 1, 0)
        for number, (phy, size, _) in enumerate(UNIT.iter_unpack(expired)):
            if not (0 <= phy < min_phy and size > 0):
                self._new[number * UNIT_SIZE : (number + 1) * UNIT_SIZE] = stand_in
        if is_damaged := self._new != self._old:
            self.queue.overwrite(self._first, self._new)
        self.queue.checks.add(self._first, self._new)
        return is_damaged


class EndSearch(Search):
    """Completes a queue that could not be opened. It keeps the units up to the last sound one, and calls `on_done` at the end.

    `row` says what the queue held, if that is known.
    """

    def __init__(
        self, source: LogUnits, queue: QueueIndex, row: QueueRow | None, floor: int, end_phy: int, on_done: Callable[[], None]
    ) -> None:
        has_expired = row is not None and row.end_phy is not None and row.end_phy <= source.log.min_phy and queue.max_offset <= row.end
        super().__init__(source, queue, queue.max_offset, floor, 0 if has_expired else end_phy)
        self._least_end = queue.max_offset if row is None else row.end
        self._on_done = on_done

    def _begin_at_unit(self, offset: int, unit: bytes) -> None:
        self.queue.replace_from(offset, unit)

    def _begin_without_units(self) -> None:
        self.queue.clear()

    def _take(self, first: int, units: bytes) -> None:
        queue = self.queue
        if first > queue.max_offset > queue.stored_from and queue.end_phy > self._source.log.min_phy:
            raise CorruptRecord(
                f"the log itself skips queue offset {queue.max_offset} of {queue.folder}; run `trmq store check`; {NEW_COPY}"
            )
        queue.replace_from(first, units)

    def finish(self) -> bool:
        # All messages have expired, and the queue keeps its numbering.
        if not self.queue.max_offset and self._least_end and self._source.log.min_phy:
            self.queue.begin_at(self._least_end)
        self._on_done()
        return True


class QueueRepair:
    """Checks and repairs the queues of one open store.

    `deleted` gives the log offset below which a topic's records belong in no queue.
    """

    def __init__(self, source: LogUnits, deleted: Callable[[str], int]) -> None:
        self.report = DamageReport()
        """A broker puts its own here."""
        self.on_search: Callable[[], None] = lambda: None
        """Called when a search begins. A task should then load the `unfinished` ones, because the reader may give up."""
        self._source = source
        self._disk = source.log.disk
        self._deleted = deleted
        self._searches: dict[Key, Search] = {}
        self._is_closed = False

    # --- units

    def sound_units(self, queue: QueueIndex, block: int, end: int) -> bytes:
        """Return the units [block, end) of one block, after a comparison with the log or a repair."""
        while True:
            units = queue.block(block)
            count = queue.checks.sound_count(block, units)
            if count is not None and block + count >= end:
                return units[: (end - block) * UNIT_SIZE]
            if not self.resume(queue.key):
                self._run(queue, partial(self._compare_some, queue, block, end, queue.changes))

    def _compare_some(self, queue: QueueIndex, block: int, end: int, changes: int) -> bool:
        """Compare the next units of a block with their records, and note their CRC. Begin a search if one is wrong.

        Returns whether no further comparison is needed below queue offset `end`.
        """
        if queue.changes != changes or queue.key in self._searches or self._is_closed:
            return True
        units = queue.block(block)
        count = queue.checks.sound_count(block, units)
        # The CRC may be the damaged part, or be older than another program's changes. So this is no finding yet.
        if count is None:
            self._search_units(queue, block, units, is_certain=not any(units))
            return True
        known = count
        read = 0
        try:
            while block + count < end and read < PIECE_BYTES:
                if not self._is_right(queue, block + count, units[max(0, count - 1) * UNIT_SIZE : (count + 1) * UNIT_SIZE]):
                    self._search_units(queue, block, units, is_certain=True)
                    return True
                phy, size, _ = UNIT.unpack_from(units, count * UNIT_SIZE)
                read += size if phy >= self._source.log.min_phy else 0
                count += 1
        finally:
            if count > known:
                queue.checks.add(block, units[: count * UNIT_SIZE])
        return block + count >= end

    def _is_right(self, queue: QueueIndex, offset: int, units: bytes) -> bool:
        """Whether the last of `units`, which has this queue offset, fits the log. The first is the one before it, if the block has that."""
        log = self._source.log
        phy, size, code = UNIT.unpack(units[-UNIT_SIZE:])
        if offset < queue.stored_from or queue.key[0].startswith(LIGHT_PREFIX):
            return True
        # No record can confirm an expired unit. It is plausible if retention has moved on, and has taken the unit before it too.
        if phy < log.min_phy:
            return queue.corrected_phy < log.min_phy and phy >= 0 and size > 0 and UNIT.unpack_from(units)[0] < log.min_phy
        if self._source.confirms(queue.key, offset, (phy, size, code)):
            return True
        try:
            log.checked.record(phy)
        except Damaged:  # the log is at fault, and the reader of that record waits for its repair
            return bool(size > 0)
        return False

    def _search_units(self, queue: QueueIndex, block: int, units: bytes, *, is_certain: bool) -> None:
        first, end = (block, block + len(units) // UNIT_SIZE) if any(units) else queue.zeros_around(block)
        search = UnitSearch(self._source, queue, first, end, self._floor(queue))
        self._begin(search, f"its units from queue offset {first} on are damaged" if is_certain else None)

    # --- ends

    def has_sound_end(self, queue: QueueIndex) -> bool:
        """Whether the last unit of a queue without a row fits the log."""
        raw = queue.unchecked(queue.max_offset - 1, 1) if queue.max_offset > queue.stored_from else DUMMY
        return UNIT.unpack(raw)[0] < self._source.log.min_phy or raw == DUMMY or self._is_right(queue, queue.max_offset - 1, raw)

    def search_end(self, queue: QueueIndex, row: QueueRow | None, problem: str, closed_below: int, on_done: Callable[[], None]) -> None:
        """Begin to complete a queue that cannot be opened. It has no record from log offset `closed_below` on. `resume` does the work."""
        self._begin(EndSearch(self._source, queue, row, self._floor(queue), closed_below, on_done), problem)

    # --- searches

    def resume(self, key: Key) -> bool:
        """Finish the queue's search, and return whether it had one. Raises `NotInMemory` or `Damaged`."""
        if (search := self._searches.get(key)) is not None:
            self._run(search.queue, partial(self._step, search))
        return search is not None

    def unfinished(self) -> list[Unfinished]:
        """The present searches. A load works on one until it ends, or meets a full disk or a log that is damaged too."""
        return [Unfinished(search.queue.folder, partial(self._step, search)) for search in self._searches.values()]

    def cancel(self, key: Key) -> QueueIndex | None:
        """End the search of a queue that is truncated or removed. Returns the queue if it had one."""
        if (search := self._searches.pop(key, None)) is None:
            return None
        search.is_over = True
        self.report.withdraw(search.queue.folder)
        return search.queue

    def end_searches_at(self, phy: int) -> None:
        for search in self._searches.values():
            search.end_at(phy)

    def close(self) -> None:
        self._is_closed = True
        for key in list(self._searches):
            self.cancel(key)

    def _floor(self, queue: QueueIndex) -> int:
        return max(queue.begin_phy, self._deleted(queue.key[0]))

    def _begin(self, search: Search, problem: str | None) -> None:
        self._searches[search.queue.key] = search
        if problem is not None:
            self._note(search.queue, problem)
        self.on_search()

    def _note(self, queue: QueueIndex, problem: str, *, is_lasting: bool = False) -> None:
        text = f"queue {queue.folder}: {problem}" + ("" if is_lasting else "; the broker builds that part again from the log")
        self.report.note(queue.folder, Finding(queue.folder, text, is_lasting))

    def _step(self, search: Search) -> bool:
        queue = search.queue
        if search.is_over:
            return True
        try:
            if not search.step():
                return False
        except CorruptRecord as error:
            self._note(queue, str(error), is_lasting=True)
            raise
        if search.finish() and queue.folder not in self.report.findings:
            self._note(queue, "some units do not match their CRC")
        self.report.note_repaired(queue.folder, "from the log")
        self.cancel(queue.key)
        return True

    def _run(self, queue: QueueIndex, step: Callable[[], bool]) -> None:
        """Repeat `step` until it returns True. With `Disk.memory_only`, leave all but the first to the load of an `Unfinished`."""
        if self._is_closed:
            raise LogError("the store is closed")
        try:
            while not step():
                if self._disk.memory_only:
                    raise Unfinished(queue.folder, step)
        except (Damaged, Unfinished):
            raise
        except NotInMemory:
            # One cold record is seldom alone, and a reader has only a few attempts.
            raise Unfinished(queue.folder, step) from None
