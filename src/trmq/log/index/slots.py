"""`Slots`: the hash table of one index file in memory.

Keys hit the slots at random, so nearly each put misses the processor's cache. All slots lie in one block of memory: a put then has a single
miss. The system provides that memory only as it is used.
"""

from __future__ import annotations

import mmap
from array import array
from collections.abc import Iterable
from functools import cached_property
from typing import TYPE_CHECKING

from trmq import kernel
from trmq.log.base.index_files import slots_to_disk

if TYPE_CHECKING:
    from trmq._kernel import SlotValues

PAGE_SLOTS = 1024

# The states of a page: only in the file, loaded, or changed and not yet copied for a write. The kernel knows these numbers.
ABSENT = 0
CLEAN = 1
DIRTY = 2

_IS_SET = b"\0" + b"\1" * 255


def slots_from(raw: bytes, floor: int) -> list[int]:
    """Return the positions of the slots that are negative or at least `floor`, in a page as the file has it. Unused slots are left out.

    A start searches five million slots. So this first compares columns of bytes (the same byte of all slots), and then looks only at the
    few slots that remain.
    """
    first = (32 - max(1, floor).bit_length()) // 8  # the first byte of `floor` that is not zero
    least = max(1, floor).to_bytes(4)
    # A slot can reach `floor` only if its byte number `first` reaches that of `floor`, or if one of its earlier bytes is set.
    near = int.from_bytes(raw[first::4].translate(bytes(least[first]) + b"\1" * (256 - least[first])))
    marks = (near | _any_bits(raw, first)).to_bytes(len(raw) // 4).translate(_IS_SET)
    found = []
    at = -1
    while (at := marks.find(1, at + 1)) >= 0:
        if raw[4 * at : 4 * at + 4] >= least:
            found.append(at)
    return found


def count_used(raw: bytes) -> int:
    """Return how many slots are not 0, in a page as the file has it."""
    return len(raw) // 4 - _any_bits(raw, 4).to_bytes(len(raw) // 4).count(0)


def _any_bits(raw: bytes, columns: int) -> int:
    """Return a number with one byte for each slot: the OR of that slot's first `columns` bytes."""
    bits = 0
    for column in range(columns):
        bits |= int.from_bytes(raw[column::4])
    return bits


class Slots:
    """The slots of one index file, which are loaded and written in pages of `PAGE_SLOTS`.

    `values` has all slots, but only those of a loaded page are valid. `states` has the state of each page.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self.states = bytearray((count + PAGE_SLOTS - 1) // PAGE_SLOTS)

    @cached_property
    def values(self) -> SlotValues | memoryview:
        """The memory of all slots. It is made at the first use, because a store may have hundreds of old files."""
        if kernel.compiled:
            return kernel.native.SlotValues(self._count)
        return memoryview(mmap.mmap(-1, self._count * 4, access=mmap.ACCESS_COPY)).cast("i")

    @property
    def has_loaded(self) -> bool:
        return CLEAN in self.states or self.has_dirty

    @property
    def has_dirty(self) -> bool:
        return DIRTY in self.states

    def loaded(self) -> list[int]:
        return [number for number, state in enumerate(self.states) if state != ABSENT]

    def dirty(self) -> list[int]:
        return [number for number, state in enumerate(self.states) if state == DIRTY]

    def mark(self, numbers: Iterable[int], state: int) -> None:
        """Set the state of these pages, which must be loaded."""
        for number in numbers:
            assert self.states[number] != ABSENT, "its zeros would be written to the file"
            self.states[number] = state

    def get(self, slot: int) -> int | None:
        """Return the value of a slot, or None if its page is not loaded."""
        return None if self.states[slot // PAGE_SLOTS] == ABSENT else self.values[slot]

    def page(self, number: int) -> array[int] | None:
        """Return a copy of a page, or None if it is not loaded."""
        return None if self.states[number] == ABSENT else self._copy(number)

    def used_in(self, number: int) -> int:
        """How many slots of a loaded page are not 0."""
        raw = self._page_for_disk(number)
        return 0 if raw == bytes(len(raw)) else count_used(raw)

    def keep(self, number: int, page: array[int]) -> None:
        """Load or replace a page. A dirty one stays dirty."""
        if isinstance(values := self.values, memoryview):
            _view(values, number)[:] = page
        else:
            values.set_page(number, page.tobytes())
        self.states[number] = max(self.states[number], CLEAN)

    def for_disk(self, numbers: Iterable[int]) -> dict[int, bytes]:
        """Copies of loaded pages, as the file has them."""
        return {number: self._page_for_disk(number) for number in sorted(numbers)}

    def _page_for_disk(self, number: int) -> bytes:
        values = self.values
        return slots_to_disk(self._copy(number)) if isinstance(values, memoryview) else values.page_for_disk(number)

    def _copy(self, number: int) -> array[int]:
        page = array("i")
        values = self.values
        page.frombytes(_view(values, number).cast("B") if isinstance(values, memoryview) else values.page(number))
        return page


def _view(values: memoryview, number: int) -> memoryview:
    return values[number * PAGE_SLOTS : (number + 1) * PAGE_SLOTS]
