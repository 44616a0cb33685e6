"""Asks Linux which bytes of a file are in memory, for file systems that refuse RWF_NOWAIT, such as a container's overlayfs.

`mincore` needs a mapping. This one allows no access, so it can cause no SIGBUS.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys

PROT_NONE = 0
FEW_PAGES = 64
FAILED = ctypes.c_void_p(-1).value

_libc = ctypes.CDLL(None)
_libc.mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
_libc.mmap.restype = ctypes.c_void_p
_libc.munmap.argtypes = ctypes.c_void_p, ctypes.c_size_t
_libc.mincore.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p


class PageCache:
    """Tells which pages of one open file are in memory. Only one thread may use it.

    It maps the file at the first question. `close` it, or a removed file keeps its space.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._address = self._mapped = 0
        self._few = ctypes.create_string_buffer(FEW_PAGES)  # making a buffer costs as much as the system call

    def holds(self, offset: int, size: int) -> bool:
        """Whether a read of these bytes would not wait. True if the system does not tell."""
        if sys.platform == "win32":
            return True
        first = offset - offset % mmap.PAGESIZE
        end = offset + size
        # This is the first question, or the file has grown: map the whole file anew.
        if end > self._mapped:
            self.close()
            length = max(end, os.fstat(self._fd).st_size)
            address = _libc.mmap(None, length, PROT_NONE, mmap.MAP_SHARED, self._fd, 0)
            if address == FAILED:
                return True
            self._address = address
            self._mapped = length
        # The number of pages, rounded up. `mincore` writes one byte for each, which is 0 if the page is not in memory.
        count = -((first - end) // mmap.PAGESIZE)
        pages = self._few if count <= FEW_PAGES else ctypes.create_string_buffer(count)
        return _libc.mincore(self._address + first, end - first, pages) != 0 or b"\0" not in pages.raw[:count]

    def close(self) -> None:
        if self._mapped:
            _libc.munmap(self._address, self._mapped)
            self._mapped = 0
