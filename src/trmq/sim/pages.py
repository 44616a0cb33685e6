"""Sparse bytes: one layer of a simulated file.

Only written pages take memory, so an empty segment of 1 GiB costs nothing. A page is a `bytearray` that is changed in place. Its views
show later writes, so the simulation catches a reader that keeps a view too long.
"""

from __future__ import annotations

from collections.abc import Iterator

from trmq.host import Buffer

PAGE = 4096


class Pages:
    """The content of a sparse file: `size` bytes, zero where nothing was written. `changes` counts the writes and resizes."""

    __slots__ = ("_pages", "changes", "size")

    def __init__(self) -> None:
        self._pages: dict[int, bytearray] = {}
        self.size = 0
        self.changes = 0

    def read(self, offset: int, size: int) -> memoryview:
        """Up to `size` bytes from `offset`, shorter at the end; zero-copy when they lie in one written page."""
        end = offset + size
        if end > self.size:
            end = self.size
        if end <= offset:
            return memoryview(b"")
        start = offset % PAGE
        stop = start + end - offset
        if stop <= PAGE:
            page = self._pages.get(offset // PAGE)
            if page is not None:
                return memoryview(page).toreadonly()[start:stop]
        out = bytearray(end - offset)
        for number, start, at, length in _pieces(offset, end - offset):
            page = self._pages.get(number)
            if page is not None:
                out[at : at + length] = page[start : start + length]
        return memoryview(out).toreadonly()

    def write(self, offset: int, data: Buffer) -> None:
        """Put `data` at `offset`; bytes between the old end and `offset` become zeros."""
        size = len(data)
        view = memoryview(data)
        self.changes += 1
        for number, start, at, length in _pieces(offset, size):
            page = self._pages.get(number)
            if page is None:
                page = self._pages[number] = bytearray(PAGE)
            page[start : start + length] = view[at : at + length]
        if size and offset + size > self.size:
            self.size = offset + size

    def resize(self, size: int) -> None:
        """Cut the file at `size`, or extend it with zeros."""
        self.changes += 1
        if size < self.size:
            keep, rest = divmod(size, PAGE)
            for number in [n for n in self._pages if n > keep or (n == keep and rest == 0)]:
                del self._pages[number]
            page = self._pages.get(keep)
            if page is not None:
                page[rest:] = bytes(PAGE - rest)
        self.size = size

    def next_written(self, offset: int) -> int:
        """The first offset from `offset` on that lies in a written page, or `size` if there is none."""
        number = min((number for number in self._pages if number >= offset // PAGE), default=None)
        return self.size if number is None else min(self.size, max(offset, number * PAGE))

    def taken(self, offset: int = 0, size: int = 0) -> int:
        """The bytes that the file would take on the disk after a write of `size` bytes at `offset`. Holes do not count.

        Without arguments, the bytes that it takes now.
        """
        fresh = 0 if not size else sum(n not in self._pages for n in range(offset // PAGE, (offset + size - 1) // PAGE + 1))
        return min(max(self.size, offset + size if size else 0), (len(self._pages) + fresh) * PAGE)

    def copy(self) -> Pages:
        other = Pages()
        other._pages = {number: bytearray(page) for number, page in self._pages.items()}
        other.size = self.size
        return other


def _pieces(offset: int, size: int) -> Iterator[tuple[int, int, int, int]]:
    """(page number, start in the page, start in the data, length) of each page that [offset, offset + size) touches."""
    at = 0
    while at < size:
        number, start = divmod(offset + at, PAGE)
        length = min(PAGE - start, size - at)
        yield number, start, at, length
        at += length
