"""`KeyWindow`: the latest keys of a stream, limited by count and by time. Brokers and consumers use it to recognise duplicates.

The entries lie in a ring, and are numbered in the order of arrival. Each hash slot names its newest entry, and each entry names the
previous one of its slot. A chain ends at the first entry that has left the window. So no entry is ever deleted, and no table ever grows.
A dict of a million keys would need twice the memory, and would stop the event loop for each resize.

Times are seconds of a clock that does not jump.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Iterable

KEYS_MAX = 20_000_000
ABSENT, NEVER = -1, 1 << 63
REMOVED_AT_ONCE = 5_000


def _column(length: int) -> memoryview:
    return memoryview(bytearray(8 * length)).cast("q")


class KeyWindow:
    """Maps signed 64-bit hashes to values from 0 to 2**63 - 1. It keeps the last `size` entries, each for at least `seconds`."""

    __slots__ = ("_hashes", "_mask", "_next", "_oldest", "_previous", "_slots", "_stamps", "_values", "seconds", "size")

    def __init__(self, size: int, seconds: float) -> None:
        self.size = size
        self.seconds = seconds
        self._mask = (1 << (3 * size - 1).bit_length()) - 1  # few slots are in use, so most searches read only the slot
        self._slots = _column(self._mask + 1)
        self._hashes, self._values, self._previous = _column(size), _column(size), _column(size)
        self._oldest = self._next = 1  # an unused slot names entry 0
        self._stamps: deque[tuple[float, int]] = deque()
        """(time, the number of the next entry at that time)."""

    def __len__(self) -> int:
        return self._next - self._oldest

    def find(self, hashed: int) -> int:
        """The value of the newest entry with this hash, or `ABSENT`."""
        number = self._slots[hashed & self._mask]
        while number >= self._oldest:
            at = number % self.size
            if self._hashes[at] == hashed:
                return self._values[at]
            number = self._previous[at]
        return ABSENT

    def add(self, hashed: int, value: int) -> None:
        """Add an entry. If the hash is in the window, call `remove` first, or its chain would grow without limit."""
        number, slot = self._next, hashed & self._mask
        at = number % self.size
        self._hashes[at], self._values[at], self._previous[at] = hashed, value, self._slots[slot]
        self._slots[slot] = number
        self._next = number + 1
        if number - self._oldest == self.size:
            self._oldest += 1

    def extend(self, hashes: Iterable[int], values: Iterable[int], *, new: bool) -> None:
        """`remove` and `add` for many entries. With `new`, no hash is in the window or occurs twice."""
        rest_hashes, rest_values = memoryview(array("q", hashes)), memoryview(array("q", values))
        while rest_hashes:
            start = self._next % self.size
            count = min(len(rest_hashes), self.size - start)
            self._hashes[start : start + count], self._values[start : start + count] = rest_hashes[:count], rest_values[:count]
            self._oldest = max(self._oldest, self._next + count - self.size)
            self._link(rest_hashes[:count], start, NEVER if new else self._oldest)
            self._next += count
            rest_hashes, rest_values = rest_hashes[count:], rest_values[count:]

    def _link(self, hashes: memoryview, start: int, search_from: int) -> None:
        """Put the next entries into their chains. A chain with an entry from `search_from` on first loses the equal hash."""
        slots, previous, mask, first = self._slots, self._previous, self._mask, self._next - start
        for at, hashed in enumerate(hashes, start):
            slot = hashed & mask
            if (before := slots[slot]) >= search_from:
                self.remove(hashed)
                before = slots[slot]
            previous[at] = before
            slots[slot] = first + at

    def remove(self, hashed: int) -> None:
        """Take the entry with this hash out of its chain, if there is one. It still counts for the size."""
        links, link = self._slots, hashed & self._mask
        while links[link] >= self._oldest:
            at = links[link] % self.size
            if self._hashes[at] == hashed:
                links[link] = self._previous[at]
                return
            links, link = self._previous, at

    def take_back(self, value: int) -> bool:
        """Undo the newest entries while their values are `value` or more. Returns whether another call is needed."""
        for _ in range(REMOVED_AT_ONCE):
            at = (self._next - 1) % self.size
            if not len(self) or self._values[at] < value:
                self._lower_stamps()
                return False
            self._next -= 1
            if self._slots[slot := self._hashes[at] & self._mask] == self._next:
                self._slots[slot] = self._previous[at]
        return True

    def _lower_stamps(self) -> None:
        """The next entries get numbers that were used before. They must not inherit their times."""
        earliest = None
        while self._stamps and self._stamps[-1][1] > self._next:
            earliest, _ = self._stamps.pop()
        if earliest is not None:
            self._stamps.append((earliest, self._next))

    def stamp(self, now: float) -> None:
        """Start the time of the entries that were added since the last call."""
        self.expire(now)
        self._stamps.append((now, self._next))

    def expire(self, now: float) -> None:
        """Drop the entries whose time is over."""
        while self._stamps and self._stamps[0][0] + self.seconds <= now:
            self._oldest = max(self._oldest, self._stamps.popleft()[1])

    def clear(self) -> None:
        self._oldest = self._next
