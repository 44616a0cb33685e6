"""`pread` and `pwrite`: those of `os`, or on Windows a seek and a call."""

from __future__ import annotations

import os
import sys
import threading
from typing import Protocol

from trmq.host import Buffer


class Positional(Protocol):
    def pread(self, fd: int, size: int, offset: int, /) -> bytes: ...
    def pwrite(self, fd: int, data: Buffer, offset: int, /) -> int: ...


class Seeking:
    """`pread` and `pwrite` as a seek and a read or write. A descriptor has only one position, so a lock makes its threads take turns."""

    def __init__(self) -> None:
        self._locks: dict[int, threading.Lock] = {}

    def _lock(self, fd: int) -> threading.Lock:
        return self._locks.setdefault(fd, threading.Lock())

    def pread(self, fd: int, size: int, offset: int, /) -> bytes:
        with self._lock(fd):
            os.lseek(fd, offset, os.SEEK_SET)
            return os.read(fd, size)

    def pwrite(self, fd: int, data: Buffer, offset: int, /) -> int:
        with self._lock(fd):
            os.lseek(fd, offset, os.SEEK_SET)
            return os.write(fd, data)


calls: Positional
if sys.platform != "win32" and hasattr(os, "pread"):
    calls = os
else:
    calls = Seeking()
