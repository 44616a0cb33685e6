"""`TimerHeap`: queue offsets in the order of their times, in 8 bytes each.

The offsets of one block of the queue are a sorted array. A heap has the earliest entry of each block. So no step sorts or moves more than a
block, even if a million timers have the same time.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heappush
from typing import TypeAlias

BLOCK_BITS = 12
BLOCK = 1 << BLOCK_BITS
IN_BLOCK = BLOCK - 1
Entry: TypeAlias = tuple[int, int]
"""(time in ms, queue offset). Entries leave in this order."""


class TimerHeap:
    """A priority queue of entries.

    A *block* has `BLOCK` consecutive offsets, and its *number* is offset // `BLOCK`. An entry is stored as one integer, its *key*: the time
    in the high bits, and the position in the block in the low bits. No stored block is empty.
    """

    def __init__(self) -> None:
        self._blocks: dict[int, array[int]] = {}
        """The sorted keys of each block, by its number. The keys are negated, so that the earliest is the last."""
        self._heads: list[Entry] = []
        """A heap with the earliest entry of each block. It may also have stale entries, which `first` discards."""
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
        # A few keys are inserted one by one. For many keys, the block is sorted again.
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
        """The earliest entry, which stays in the heap. None if the heap is empty."""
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
        self.remove([first])
        return first

    def due(self, at_ms: int, count_max: int) -> list[Entry]:
        """The earliest entries whose time is at most `at_ms`, in order, and at most `count_max`. They stay in the heap."""
        found: list[Entry] = []
        visited: dict[int, Entry] = {}  # block -> its head
        bound = at_ms + 1, 0  # each entry of the result is below this
        while (head := self.first()) is not None and head < bound:
            heappop(self._heads)
            if (number := head[1] >> BLOCK_BITS) in visited:
                continue
            keys = self._blocks[number]
            visited[number] = head
            start = number << BLOCK_BITS
            first = max(bisect_right(keys, -(bound[0] + 1 << BLOCK_BITS)), len(keys) - count_max)
            found += [(-key >> BLOCK_BITS, start | -key & IN_BLOCK) for key in keys[first:]]
            found.sort()
            del found[min(count_max, bisect_left(found, bound)) :]
            # The result is full. A further block matters only if it has an earlier entry than the last one.
            if len(found) == count_max:
                bound = found[-1][0], found[-1][1] + 1
        for head in visited.values():
            heappush(self._heads, head)
        return found

    def remove(self, entries: Sequence[Entry]) -> None:
        """Remove these entries. They must be the earliest ones, as `due` returns them."""
        offsets = [offset for _, offset in entries]
        for number, count in Counter([offset >> BLOCK_BITS for offset in offsets]).items():
            keys = self._blocks[number]
            size = len(keys)
            del keys[-count:]
            self._put(number, keys if len(keys).bit_length() == size.bit_length() else keys[:])  # `del` may free no memory
        self._count -= len(offsets)
        if self._lowest in offsets:
            self._lowest = None

    def lowest(self) -> int:
        """The lowest offset. The heap must not be empty."""
        if self._lowest is None:
            self._lowest = min(self.oldest_block())
        return self._lowest

    def oldest_block(self) -> list[int]:
        """The offsets in the lowest block, in no order."""
        return self.offsets(min(self._blocks)) if self._blocks else []

    def offsets(self, number: int) -> list[int]:
        """The offsets in a block, in no order."""
        start = number << BLOCK_BITS
        return [start | -key & IN_BLOCK for key in self._blocks.get(number, ())]

    def numbers(self) -> list[int]:
        """The numbers of the blocks that have entries."""
        return list(self._blocks)

    def count(self, number: int) -> int:
        """The number of entries in this block."""
        return len(self._blocks.get(number, ()))

    def remove_through(self, offset: int) -> None:
        """Remove the offsets up to `offset` from its block."""
        number, last = divmod(offset, BLOCK)
        if keys := self._blocks.get(number):
            kept = array("q", [key for key in keys if -key & IN_BLOCK > last])
            self._count = self._count - len(keys) + len(kept)
            self._lowest = None
            self._put(number, kept)

    def blocks(self) -> Iterator[list[Entry]]:
        """The entries of each block, the earliest first. The blocks come in the order of the queue."""
        for number, keys in sorted(self._blocks.items()):
            yield [_entry(number, key) for key in reversed(keys)]

    def _put(self, number: int, keys: array[int]) -> None:
        """Store the changed keys of a block, and add its earliest entry to `_heads`. An empty block is removed."""
        if not keys:
            del self._blocks[number]
            return
        self._blocks[number] = keys
        heappush(self._heads, _entry(number, keys[-1]))
        # Most heads are stale.
        if len(self._heads) > 2 * len(self._blocks) + 64:
            self._heads = [_entry(one, its[-1]) for one, its in self._blocks.items()]
            heapify(self._heads)


def _entry(number: int, key: int) -> Entry:
    """Decode a key of block `number`."""
    return -key >> BLOCK_BITS, number << BLOCK_BITS | -key & IN_BLOCK
