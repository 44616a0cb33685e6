"""Reads a file from the medium, past the page cache. The functions here block, and run in a thread."""

from __future__ import annotations

import errno
import mmap
import os
import sys

from .file import OPEN_FLAGS
from .positional import calls

O_DIRECT: int = getattr(os, "O_DIRECT", 0) if hasattr(os, "preadv") else 0
ALIGNMENT = 4096
"""Direct reads need their offset, their size and their buffer aligned to the disk's blocks."""


def read_uncached(full_path: str, offset: int, size: int) -> bytes:
    """Read up to `size` bytes. Where the system or the file system has no direct reads, it reads through the cache. Raises `OSError`."""
    if O_DIRECT:
        try:
            return _read_directly(full_path, offset, size)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
    fd = os.open(full_path, OPEN_FLAGS | os.O_RDONLY)
    try:
        return calls.pread(fd, size, offset)
    finally:
        os.close(fd)


def _read_directly(full_path: str, offset: int, size: int) -> bytes:
    if sys.platform == "win32":
        raise OSError(errno.EINVAL, "trmq cannot bypass the page cache (O_DIRECT) to read a file on Windows")
    skipped = offset % ALIGNMENT
    blocks = (skipped + size) // ALIGNMENT + 1
    fd = os.open(full_path, OPEN_FLAGS | os.O_RDONLY | O_DIRECT)
    try:
        with mmap.mmap(-1, blocks * ALIGNMENT) as buffer:
            read = os.preadv(fd, [buffer], offset - skipped)
            return buffer[skipped : min(read, skipped + size)]
    finally:
        os.close(fd)
