"""`KeyWindow`: the latest keys of a stream, limited by count and by time. Brokers and consumers use it to recognise duplicates.

The entries lie in a ring, and are numbered in the order of arrival. Each hash slot names its newest entry, and each entry names the
previous one of its slot. A chain ends at the first entry that has left the window. So no entry is ever deleted, and no table ever grows.
A dict of a million keys would need twice the memory, and would stop the event loop for each resize.

Times are seconds of a clock that does not jump.
"""

from __future__ import annotations

import struct
from collections import deque
from typing import cast

KEYS_MAX = 20_000_000
ABSENT = -1
REMOVED_AT_ONCE = 5_000
"""The most entries that one call of `take_back` removes."""

# An entry has three 64-bit fields in the ring: its hash at index 0, its `VALUE`, and the number of the `PREVIOUS` entry of its slot.
FIELDS = 3
VALUE = 1
PREVIOUS = 2

_ENTRY = struct.Struct("3q")
_ENTRY_BYTES = _ENTRY.size
_put_entry = _ENTRY.pack_into


def _column(length: int) -> memoryview:
    """An array of `length` signed 64-bit integers, all 0."""
    return memoryview(bytearray(8 * length)).cast("q")


class KeyWindow:
    """Maps signed 64-bit hashes to values from 0 to 2**63 - 1. It keeps the last `size` entries, each for at least `seconds`."""

    __slots__ = ("_bytes", "_mask", "_next", "_oldest", "_ring", "_slots", "_stamps", "seconds", "size")

    def __init__(self, size: int, seconds: float) -> None:
        self.size = size
        self.seconds = seconds
        self._mask = (1 << (5 * size - 1).bit_length()) - 1  # few slots are in use, so most searches read only the slot
        self._slots = _column(self._mask + 1)
        self._ring = _column(FIELDS * size)
        self._bytes = cast("bytearray", self._ring.obj)
        self._oldest = self._next = 1  # an unused slot names entry 0
        """The numbers of the oldest entry and of the next one.

        To save time, `add` does not move `_oldest`. So call `_first` before you read an entry.
        """
        self._stamps: deque[tuple[float, int]] = deque()
        """(time, the number of the next entry at that time)."""

    def __len__(self) -> int:
        return self._next - self._first()

    def _first(self) -> int:
        """The number of the oldest entry."""
        if (first := self._next - self.size) > self._oldest:
            self._oldest = first
        return self._oldest

    def find(self, hashed: int) -> int:
        """The value of the entry with this hash, or `ABSENT`."""
        number = self._slots[hashed & self._mask]
        first = self._first()
        ring = self._ring
        while number >= first:
            at = number % self.size * FIELDS
            if ring[at] == hashed:
                return ring[at + VALUE]
            number = ring[at + PREVIOUS]
        return ABSENT

    def add(self, hashed: int, value: int) -> bool:
        """Add an entry. Returns False, and changes nothing, if the hash is in the window. A broker calls this for each send."""
        slot = hashed & self._mask
        previous = self._slots[slot]
        if previous >= self._oldest and self.find(hashed) != ABSENT:
            return False
        self._slots[slot] = number = self._next
        self._next = number + 1
        _put_entry(self._bytes, number % self.size * _ENTRY_BYTES, hashed, value, previous)
        return True

    def remove(self, hashed: int) -> None:
        """Take the entry with this hash out of its chain, if there is one. It still counts for the size."""
        # `links[link]` is the cell that names the entry under test: first the slot, then the `PREVIOUS` field of the entry before it.
        links = self._slots
        link = hashed & self._mask
        first = self._first()
        while links[link] >= first:
            at = links[link] % self.size * FIELDS
            if self._ring[at] == hashed:
                links[link] = self._ring[at + PREVIOUS]
                return
            links = self._ring
            link = at + PREVIOUS

    def take_back(self, value: int) -> bool:
        """Undo the newest entries while their values are `value` or more. Returns whether another call is needed."""
        for _ in range(REMOVED_AT_ONCE):
            at = (self._next - 1) % self.size * FIELDS
            if not len(self) or self._ring[at + VALUE] < value:
                self._lower_stamps()
                return False
            self._next -= 1
            if self._slots[slot := self._ring[at] & self._mask] == self._next:
                self._slots[slot] = self._ring[at + PREVIOUS]
        return True

    def _lower_stamps(self) -> None:
        """Lower the stamps to `_next` after `take_back`. The next entries reuse numbers, and must not inherit the old entries' times."""
        earliest = None
        while self._stamps and self._stamps[-1][1] > self._next:
            earliest, _ = self._stamps.pop()
        if earliest is not None:
            self._stamps.append((earliest, self._next))

    def stamp(self, now: float) -> None:
        """Let the entries that were added since the last call expire `seconds` after `now`. An entry without a stamp does not expire."""
        self.expire(now)
        self._stamps.append((now, self._next))

    def expire(self, now: float) -> None:
        """Drop the entries whose time is over."""
        while self._stamps and self._stamps[0][0] + self.seconds <= now:
            self._oldest = max(self._oldest, self._stamps.popleft()[1])

    def clear(self) -> None:
        self._oldest = self._next
