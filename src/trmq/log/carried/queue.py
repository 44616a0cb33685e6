"""`CarriedQueue`: the carried messages of one queue. No I/O."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator

from trmq.log.base.index_files import UNIT

from .directory import ANY_KEY, HASH_SIZE, KEYS_SIZE, Entry, key_hash

NO_END = 1 << 62
ROWS_A_SEARCH_STEP = 20_000
GAP_SIZE = 1
"""The size in the unit of a gap. A size of 0 would mean a damaged unit."""


class CarriedQueue:
    """The rows of one queue as columns, in the order of their queue offsets. `directory.Row` explains the columns.

    A *gap* is an offset after the first row that has no row itself. Its message was finished before an earlier one: it was popped and
    acknowledged, or it was a dead letter and was resent. A gap reads like an expired message.
    """

    def __init__(self) -> None:
        self.offsets = array("q")
        self.phys = array("q")
        self.sizes = array("q")
        self.codes = array("q")
        self.store_times = array("q")
        self.ats = array("q")
        self.chunk_phys = array("q")
        self.chunk_sizes = array("q")
        self._keys = bytearray()

    def __len__(self) -> int:
        return len(self.offsets)

    def apply(self, entry: Entry) -> list[int]:
        """Replace the rows in the entry's range. Returns the log offsets of the rows that were there."""
        rows = entry.rows
        low = self.row_from(entry.first)
        high = self.row_from(entry.end)
        former = self.phys[low:high].tolist()
        self.offsets[low:high] = array("q", [row.offset for row in rows])
        self.phys[low:high] = array("q", [row.phy for row in rows])
        self.sizes[low:high] = array("q", [row.size for row in rows])
        self.codes[low:high] = array("q", [row.code for row in rows])
        self.store_times[low:high] = array("q", [row.store_ms for row in rows])
        self.ats[low:high] = array("q", [row.at for row in rows])
        self.chunk_phys[low:high] = array("q", [entry.chunk_phy]) * len(rows)
        self.chunk_sizes[low:high] = array("q", [entry.chunk_size]) * len(rows)
        self._keys[low * KEYS_SIZE : high * KEYS_SIZE] = b"".join(row.keys for row in rows)
        return former

    # --- finding rows. Each result is a position in the columns.

    def row_from(self, offset: int) -> int:
        """The first row with at least this queue offset, or the number of rows."""
        return bisect_left(self.offsets, offset)

    def row_of(self, offset: int) -> int | None:
        row = self.row_from(offset)
        return row if row < len(self) and self.offsets[row] == offset else None

    def row_from_phy(self, phy: int) -> int:
        """The first row with at least this log offset, or the number of rows."""
        return bisect_left(self.phys, phy)

    def row_at_phy(self, phy: int) -> int | None:
        row = self.row_from_phy(phy)
        return row if row < len(self) and self.phys[row] == phy else None

    def row_up_to(self, offset: int) -> int:
        """The row of this offset, or for a gap the row before it. -1 if the offset lies before all rows."""
        return bisect_right(self.offsets, offset) - 1

    # --- as a part of a queue

    def offset_from_phy(self, phy: int, end: int) -> int:
        """The queue offset of the first row with at least this log offset, but at most `end`."""
        row = self.row_from_phy(phy)
        return min(self.offsets[row], end) if row < len(self) else end

    def offset_from(self, offset: int, end: int) -> int:
        """The first queue offset from `offset` on that is no gap, but at most `end`."""
        row = self.row_from(offset)
        return min(self.offsets[row], end) if row < len(self) else end

    def offsets_within(self, first: int, end: int) -> list[int]:
        return self.offsets[self.row_from(first) : self.row_from(end)].tolist()

    def lowest_chunk(self, first: int = 0, end: int = NO_END) -> int:
        """The lowest log offset of the chunks that have the queue offsets [first, end). `NO_END` if none of them is carried."""
        return min(self.chunk_phys[self.row_from(first) : self.row_from(end)], default=NO_END)

    def units(self, first: int, end: int) -> bytes:
        """The units of the queue offsets [first, end). Empty if `first` lies before all rows.

        The unit of a gap points into the record before it. So the units ascend, and no record is found there.
        """
        row = self.row_up_to(first)
        if row < 0:
            return b""
        units = []
        for offset in range(first, end):
            if row + 1 < len(self) and self.offsets[row + 1] == offset:
                row += 1
            if self.offsets[row] == offset:
                units.append(UNIT.pack(self.phys[row], self.sizes[row], self.codes[row]))
            else:
                units.append(UNIT.pack(self.phys[row] + 1, GAP_SIZE, 0))
        return b"".join(units)

    def candidates(self, key: str, begin_ms: int, end_ms: int) -> Iterator[int | None]:
        """Yield the log offsets of the messages of that time which may have this key, the newest first. None is a pause."""
        end = NO_END
        # The rows may change during a pause, so each step finds its place by the queue offset.
        while (high := self.row_from(end)) > 0:
            low = max(0, high - ROWS_A_SEARCH_STEP)
            end = self.offsets[low]
            rows = {*self._rows_with(key_hash(key), low, high), *self._rows_with(ANY_KEY, low, high)}
            yield from sorted({self.phys[row] for row in rows if begin_ms <= self.store_times[row] <= end_ms}, reverse=True)
            yield None

    def _rows_with(self, wanted: bytes, low: int, high: int) -> Iterator[int]:
        at = low * KEYS_SIZE
        while (at := self._keys.find(wanted, at, high * KEYS_SIZE)) >= 0:
            if not at % HASH_SIZE:
                yield at // KEYS_SIZE
            at += 1
