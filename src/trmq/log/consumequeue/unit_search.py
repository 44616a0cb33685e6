"""Searches the log for the units of a damaged queue, in steps. `queue_repair` begins and drives these searches.

The log may have several records with one queue offset: the topic was deleted and created again, or Apache has reused offsets. The last one
counts. A search passes over damage of the log that no member can repair, and waits for it only if a unit is missing afterwards.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from trmq.common.remedies import NEW_COPY
from trmq.log.base.damage import Damaged, Place
from trmq.log.base.index_files import UNIT, UNIT_SIZE, CorruptIndex
from trmq.log.consumequeue.log_units import PIECE_BYTES, LogUnits
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.consumequeue.queue_ledger import QueueRow


class InPassedPlaces(Damaged):
    """The missing record may be in any of the places that a search has passed over."""

    async def repaired(self) -> None:
        """Wait until any damaged place has changed."""
        if self.is_watched and self.place in self._places.places:
            await self._places.changed.wait()


class Search(ABC):
    """One search in the log for units of a queue. It begins at the last sound unit below queue offset `below`, or else at `floor`."""

    def __init__(self, source: LogUnits, queue: QueueIndex, below: int, floor: int, end_phy: int) -> None:
        self.queue = queue
        self.is_over = False
        self._source = source
        self._damage = source.log.checked.damage
        self._below = below
        self._floor = floor
        self._end_phy = end_phy
        self._distance = 1
        self._at: int | None = None
        self._passed: dict[Place, range] = {}
        """The damaged places that were passed over, each with the log offsets that the search skipped. A repair shortens a place."""
        self._is_waiting = False

    def step(self) -> bool:
        """Do the next part, and return whether the search has ended. After an error, it can be repeated.

        Raises `Damaged` or `CorruptIndex` if the log lacks a unit.
        """
        if self._at is None:
            self._at = self._find_start()
        if self._is_waiting:
            self._go_back()
        log = self._source.log
        self._at = max(self._at, log.min_phy)
        if self._at < min(self._end_phy, log.max_phy):
            self._at = self._read_piece(self._at)
        if self._at < min(self._end_phy, log.max_phy):
            return False
        self._check_complete()
        return True

    def _read_piece(self, at: int) -> int:
        """Take the units of some records from this log offset on. Returns the log offset at which to go on."""
        try:
            runs, following = self._source.piece(self.queue.key, at, self._end_phy)
        except Damaged as damaged:
            place = damaged.place
            if not (place.is_lasting and place.is_measured and place.start <= at < place.end):
                raise
            self._passed.setdefault(place, range(at, place.end))
            return place.end
        for first, units in runs:
            self._take(first, units)
        return following

    def _wait_for_passed(self) -> None:
        """Called if a unit is missing. Raises `Damaged` if its record may be in a place that was passed over."""
        if self._passed:
            self._is_waiting = True
            raise InPassedPlaces(self._damage, next(iter(self._passed)))

    def _go_back(self) -> None:
        """Search again from the first place that was passed over. Raises `Damaged` while all of them are still damaged."""
        if all(self._is_still_damaged(place, skipped) for place, skipped in self._passed.items()):
            self._wait_for_passed()
        self._at = min(skipped.start for skipped in self._passed.values())
        self._passed = {}
        self._is_waiting = False

    def _is_still_damaged(self, place: Place, skipped: range) -> bool:
        return place.is_lasting and place.start <= skipped.start and skipped.stop <= place.end and place in self._damage.places

    def _find_start(self) -> int:
        """The log offset of a sound unit below the damage. The distance doubles, because a whole file may be lost."""
        while (offset := self._below - self._distance) >= self.queue.stored_from:
            if (unit := self._confirmed_unit(offset)) is not None:
                self._begin_at_unit(offset, UNIT.pack(*unit))
                return unit[0]
            self._distance *= 2
        self._begin_without_units()
        return self._floor

    def _confirmed_unit(self, offset: int, *, exactly: bool = False) -> tuple[int, int, int] | None:
        """The stored unit with this queue offset, if its record confirms it."""
        unit = UNIT.unpack(self.queue.unchecked(offset, 1))
        return unit if unit[0] >= self._floor and self._source.confirms(self.queue.key, offset, unit, exactly=exactly) else None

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
    def _check_complete(self) -> None:
        """Called after the last piece. Raises an error if a unit is missing."""

    @abstractmethod
    def finish(self) -> bool:
        """Apply the result, and return whether the queue was damaged."""


class UnitSearch(Search):
    """Replaces those of the units [first, end) that their records do not confirm. They lie in one file of an open queue."""

    def __init__(self, source: LogUnits, queue: QueueIndex, first: int, end: int, floor: int) -> None:
        super().__init__(source, queue, first, floor, queue.end_phy)
        self._first = first
        self._end = end
        self._old = queue.unchecked(first, end - first)
        self._new = bytearray(self._old)
        self._expired_below = first
        self._compared = 0 if self._old.strip(b"\0") else end - first
        """How many units were compared with their records. Zeros need no comparison."""
        self._kept: set[int] = set()
        """The numbers of the units that stay as they are. The first unit has number 0."""
        self._is_found = bytearray(end - first)
        """For each unit: whether the search has met its record."""
        self._reach = 1

    def step(self) -> bool:
        count = self._end - self._first
        if self._compared < count:
            self._compare_some()
            return len(self._kept) == count
        return len(self._kept) == count or super().step()

    def _compare_some(self) -> None:
        """Compare the next units with their records. Often only the CRC is out of date, and the log needs no search."""
        read = 0
        while self._first + self._compared < self._end and read < PIECE_BYTES:
            if (unit := self._confirmed_unit(self._first + self._compared, exactly=True)) is not None:
                self._kept.add(self._compared)
                read += unit[1]
            self._compared += 1

    def _find_start(self) -> int:
        """Also let the search end with a sound unit after the damage. Up to there, a later record may have the same queue offset."""
        while (offset := self._end - 2 + self._reach) < self.queue.max_offset:
            if (unit := self._confirmed_unit(offset)) is not None:
                self.end_at(unit[0] + unit[1])
                break
            self._reach *= 2
        return super()._find_start()

    def _begin_at_unit(self, offset: int, unit: bytes) -> None:
        self._expired_below = offset

    def _begin_without_units(self) -> None:
        self._expired_below = self._end

    def _take(self, first: int, units: bytes) -> None:
        self._expired_below = min(self._expired_below, first)
        low = max(first, self._first)
        high = min(first + len(units) // UNIT_SIZE, self._end)
        if low < high:
            part = units[(low - first) * UNIT_SIZE : (high - first) * UNIT_SIZE]
            self._new[(low - self._first) * UNIT_SIZE : (high - self._first) * UNIT_SIZE] = part
            self._is_found[low - self._first : high - self._first] = b"\1" * (high - low)

    def _check_complete(self) -> None:
        number = max(0, self.queue.stored_from - self._first) - 1
        while self._passed and (number := self._is_found.find(0, number + 1)) >= 0:
            phy, size, _ = UNIT.unpack_from(self._old, number * UNIT_SIZE)
            if size > 0 and self._damage.at(phy) is not None:  # the log is at fault, and the reader of that record waits for it
                self._kept.add(number)
            elif number not in self._kept and not self._looks_expired(phy, size):
                self._wait_for_passed()

    def _looks_expired(self, phy: int, size: int) -> bool:
        return 0 <= phy < self._source.log.min_phy and size > 0

    def finish(self) -> bool:
        min_phy = self._source.log.min_phy
        # The records of the first units may have expired. Such a unit only has to look expired.
        expired = self._old[: max(0, self._expired_below - self._first) * UNIT_SIZE] if min_phy else b""
        stand_in = UNIT.pack(min_phy - 1, 1, 0)
        for number, (phy, size, _) in enumerate(UNIT.iter_unpack(expired)):
            if not self._looks_expired(phy, size):
                self._new[number * UNIT_SIZE : (number + 1) * UNIT_SIZE] = stand_in
        for number in self._kept:
            place = slice(number * UNIT_SIZE, (number + 1) * UNIT_SIZE)
            self._new[place] = self._old[place]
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
        self._row = row
        self._is_truncated = row is not None and (row.end_phy or 0) > end_phy
        """The log may have been truncated below the row's end."""
        self._least_end = queue.max_offset if row is None else row.end
        self._on_done = on_done

    def end_at(self, phy: int) -> None:
        self._is_truncated = self._is_truncated or phy < self._end_phy
        super().end_at(phy)

    def _begin_at_unit(self, offset: int, unit: bytes) -> None:
        self.queue.replace_from(offset, unit)

    def _begin_without_units(self) -> None:
        self.queue.clear()

    def _take(self, first: int, units: bytes) -> None:
        queue = self.queue
        if first > max(queue.max_offset, 0 if self._row is None else self._row.first):
            self._wait_for_passed()
        if first > queue.max_offset > queue.stored_from and queue.end_phy > self._source.log.min_phy:
            raise CorruptIndex(
                f"the log itself skips queue offset {queue.max_offset} of {queue.folder}; run `trmq store check`; {NEW_COPY}"
            )
        queue.replace_from(first, units)
        self._passed = {}

    def _check_complete(self) -> None:
        queue = self.queue
        row = self._row
        if row is not None and (queue.max_offset >= row.end or self._is_rest_gone(row)):
            return
        self._wait_for_passed()
        # The queue would give these offsets to other messages.
        if row is not None and not self._is_truncated:
            raise CorruptIndex(
                f"the log lacks the queue offsets {queue.max_offset} to {row.end} (exclusive) of {queue.folder}; "
                f"run `trmq store check`; {NEW_COPY}"
            )

    def _is_rest_gone(self, row: QueueRow) -> bool:
        """Whether the row's last record has expired, or belongs to a deleted topic."""
        gone_below = max(self._source.log.min_phy, self._floor)
        if row.end_phy is not None:
            return row.end_phy <= gone_below
        return gone_below > 0 and self.queue.end_phy <= gone_below and not self._passed

    def finish(self) -> bool:
        queue = self.queue
        min_phy = self._source.log.min_phy
        # All messages have expired, perhaps during the search, and the queue keeps its numbering.
        if queue.max_offset < self._least_end and min_phy and queue.end_phy <= min_phy:
            queue.clear()
            queue.begin_at(self._least_end)
        self._on_done()
        return True
