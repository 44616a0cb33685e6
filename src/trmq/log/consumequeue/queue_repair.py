"""Repairs damaged queue files from the log, while the store stays open.

Units without a CRC are compared with their records. Wrong units are searched in the log (`unit_search`). For a
reader, both are like a cold read: with `Disk.memory_only` it gets a `NotInMemory` whose load does the work in steps. Any other reader does
the work at once. So no reader gets an error for a damaged queue, unless the log is damaged too.

A repair needs no sync: if a power cut undoes it, the damage is found again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trmq.common.damage_report import DamageReport, Finding
from trmq.errors import CorruptRecord, LogError
from trmq.host import NotInMemory
from trmq.log.base.cold_reads import Unfinished
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNIT, UNIT_SIZE, CorruptIndex
from trmq.log.consumequeue.log_units import PIECE_BYTES, LogUnits
from trmq.log.consumequeue.queue_index import DUMMY, QueueIndex
from trmq.log.consumequeue.queue_ledger import Key, QueueRow
from trmq.log.consumequeue.unit_search import EndSearch, Search, UnitSearch

LIGHT_PREFIX = "%LMQ%"
"""The units of Apache's light queues point to records of other topics, so the log can neither confirm nor repair them."""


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
        if count is None and queue.key[0].startswith(LIGHT_PREFIX):
            queue.checks.add(block, units)
            return True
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
        self._begin(search, f"its entries from queue offset {first} on are damaged" if is_certain else None)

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
        """Finish the queue's search, and return whether it had one. Raises `NotInMemory`, `Damaged` or `CorruptIndex`."""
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
        except (CorruptIndex, CorruptRecord) as error:
            self._note(queue, str(error), is_lasting=True)
            raise
        if search.finish() and queue.folder not in self.report.findings:
            self._note(queue, "some entries do not match their CRC")
        self.report.note_repaired(queue.folder, "from the log")
        self.cancel(queue.key)
        return True

    def _run(self, queue: QueueIndex, step: Callable[[], bool]) -> None:
        """Repeat `step` until it returns True. With `Disk.memory_only`, leave all but the first to the load of an `Unfinished`."""
        if self._is_closed:
            raise LogError("the message store is closed")
        try:
            while not step():
                if self._disk.memory_only:
                    raise Unfinished(queue.folder, step)
        except (Damaged, Unfinished):
            raise
        except NotInMemory:
            # One cold record is seldom alone, and a reader has only a few attempts.
            raise Unfinished(queue.folder, step) from None
