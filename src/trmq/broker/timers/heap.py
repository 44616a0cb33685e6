"""`TimerHeap`: queue offsets in the order of their times, in 8 bytes each.

The offsets of one block of the queue are a sorted array. A heap has the earliest entry of each block. So no step sorts or moves more than a
block, even if a million timers have the same time.
"""

from __future__ import annotations

from array import array
from bisect import insort
from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import TypeAlias

BLOCK_BITS = 12
BLOCK = 1 << BLOCK_BITS
IN_BLOCK = BLOCK - 1
Entry: TypeAlias = tuple[int, int]
"""(time in ms, queue offset). Entries leave in this order."""


class TimerHeap:
    def __init__(self) -> None:
        self._blocks: dict[int, array[int]] = {}
        """By offset // BLOCK. The keys are negated, so that the earliest is the last."""
        self._heads: list[Entry] = []
        """A heap. It may also have entries that are no longer the earliest of their block."""
        self._count = 0
        self._lowest: int | None = None
        """The lowest offset, while it is known."""

    def __len__(self) -> int:
        return self._count

    def add(self, entries: list[Entry]) -> None:
        """Add entries of one block."""
        if not entries:
            return
        number = entries[0][1] >> BLOCK_BITS
        new = [-(at_ms << BLOCK_BITS | offset & IN_BLOCK) for at_ms, offset in entries]
        keys = self._blocks.get(number) or array("q")
        if len(new) * 4 < len(keys):
            for key in new:
                insort(keys, key)
        else:
            keys = array("q", sorted([*keys, *new]))
        self._count += len(new)
        if self._lowest is not None:
            self._lowest = min(self._lowest, *(offset for _, offset in entries))
        self._put(number, keys)

    def first(self) -> Entry | None:
        heads = self._heads
        while heads:
            number = heads[0][1] >> BLOCK_BITS
            if (keys := self._blocks.get(number)) and _entry(number, keys[-1]) == heads[0]:
                return heads[0]
            heappop(heads)
        return None

    def pop_until(self, at_ms: int) -> Entry | None:
        """Remove the first entry, if its time is at most `at_ms`."""
        first = self.first()
        if first is None or first[0] > at_ms:
            return None
        self.pop(1)
        return first

    def run(self, at_ms: int, count_max: int) -> range:
        """The offsets of the first entries, as far as they are consecutive and due at `at_ms`. The first entry must exist, and counts."""
        first = self.first()
        assert first is not None
        start = first[1]
        keys, last = self._blocks[start >> BLOCK_BITS], min([(at_ms + 1, 0), *self._heads[1:3]])  # other blocks may have the next entry
        limit = last[0] << BLOCK_BITS | min(max(0, last[1] - (start & ~IN_BLOCK)), IN_BLOCK)
        end = start + 1
        for key in keys[-2 : -count_max - 1 : -1]:
            if -key >= limit or -key & IN_BLOCK != end - (start & ~IN_BLOCK):
                break
            end += 1
        return range(start, end)

    def pop(self, count: int) -> Entry:
        """Remove the first entries of `run`. Returns the last of them."""
        start = heappop(self._heads)[1]
        keys = self._blocks[number := start >> BLOCK_BITS]
        last, size = _entry(number, keys[-count]), len(keys)
        del keys[-count:]
        self._count -= count
        if self._lowest == start:
            self._lowest = last[1] + 1 if keys and _entry(number, keys[-1])[1] == last[1] + 1 else None
        self._put(number, keys if len(keys).bit_length() == size.bit_length() else keys[:])  # `del` may free no memory
        return last

    def lowest(self) -> int:
        """The lowest offset. It must not be empty."""
        if self._lowest is None:
            self._lowest = min(self.oldest_block())
        return self._lowest

    def oldest_block(self) -> list[int]:
        """The offsets in the lowest block, in no order."""
        return self._offsets(min(self._blocks)) if self._blocks else []

    def ends(self) -> tuple[int, int]:
        """The lowest and the highest offset. It must not be empty."""
        return self.lowest(), max(self._offsets(max(self._blocks)))

    def _offsets(self, number: int) -> list[int]:
        start = number << BLOCK_BITS
        return [start | -key & IN_BLOCK for key in self._blocks[number]]

    def remove_through(self, offset: int) -> None:
        """Remove the offsets up to `offset` from its block."""
        number, last = divmod(offset, BLOCK)
        if keys := self._blocks.get(number):
            kept = array("q", [key for key in keys if -key & IN_BLOCK > last])
            self._count, self._lowest = self._count - len(keys) + len(kept), None
            self._put(number, kept)

    def blocks(self) -> Iterator[list[Entry]]:
        for number, keys in sorted(self._blocks.items()):
            yield [_entry(number, key) for key in reversed(keys)]

    def _put(self, number: int, keys: array[int]) -> None:
        if not keys:
            del self._blocks[number]
            return
        self._blocks[number] = keys
        heappush(self._heads, _entry(number, keys[-1]))
        if len(self._heads) > 2 * len(self._blocks) + 64:
            self._heads = [_entry(one, its[-1]) for one, its in self._blocks.items()]
            heapify(self._heads)


def _entry(number: int, key: int) -> Entry:
    return -key >> BLOCK_BITS, number << BLOCK_BITS | -key & IN_BLOCK
