"""`RealFile`: an open file on the real disk, with reads that can refuse to wait for the disk.

Files use `pread` and `pwrite`, never a memory mapping. So a bad sector or a full disk fails one call, and no SIGBUS ends the process.
Each file needs only one descriptor. Copying the bytes, which a mapping would avoid, adds 3 µs to a pull of 32 messages.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from time import perf_counter
from typing import TYPE_CHECKING

import trio

from trmq.common.disk_meter import NOTED_S, TimedCall, Work, work_of_sync
from trmq.errors import DiskFailed, Unreadable
from trmq.host import Buffer, Disk, NotInMemory, reported

from .os_errors import raise_translated, translated_errors
from .positional import calls
from .threads import DiskThreads

if TYPE_CHECKING:
    from .page_cache import PageCache

if sys.platform != "win32":
    import fcntl

OPEN_FLAGS = getattr(os, "O_CLOEXEC", 0) | getattr(os, "O_BINARY", 0)
RWF_NOWAIT: int = getattr(os, "RWF_NOWAIT", 0) if hasattr(os, "preadv") else 0  # Linux only
SEEK_DATA: int | None = getattr(os, "SEEK_DATA", None)
FULL_SYNC: int | None = None
if sys.platform == "darwin":  # pragma: no cover
    FULL_SYNC = fcntl.F_FULLFSYNC
AHEAD_S = 0.5
"""A load reads ahead for at most this long, because other reads and a stop wait for its thread."""
AROUND_BYTES = 64 << 10
"""A part is read ahead with the aligned block of this size around it. A disk takes about as long for that as for one page."""
_WRITE = Work.WRITE  # each message needs it, and a member of an enum is slow to look up
_fdatasync: Callable[[int], None] = getattr(os, "fdatasync", os.fsync)


class RealFile:
    """A file opened by `RealDisk`. Implements `host.File`. Only one handle per file may write, and that handle tracks `size` itself."""

    __slots__ = (
        "_closing",
        "_disk",
        "_fd",
        "_in_memory",
        "_lock",
        "_not_loaded",
        "_pages",
        "_root",
        "_size",
        "_threads",
        "_users",
        "_writable",
        "path",
    )

    def __init__(self, disk: Disk, threads: DiskThreads, root: str, path: str, fd: int, *, writable: bool) -> None:
        self.path = path
        self._disk = disk
        self._threads = threads
        self._root = root
        self._fd = fd
        self._writable = writable
        self._size = os.fstat(fd).st_size
        self._in_memory = sys.platform != "linux"
        """Reads never raise `NotInMemory`: the file system has no disk, or cannot tell whether a read would wait."""
        self._pages: PageCache | None = None
        """Tells which pages are in memory, where the system or the file system lacks RWF_NOWAIT."""
        self._not_loaded: dict[tuple[int, int], OSError] = {}
        """Errors of `load` by offset and size, kept for the next read. The system would only repeat that these bytes are not in memory."""
        self._lock = threading.Lock()  # guards the next two: a descriptor must not be closed and reused while a thread uses it
        self._users = 0
        self._closing = False

    @property
    def size(self) -> int:
        return self._size if self._writable else os.fstat(self._fd).st_size

    def device(self) -> int:
        """The id of the file system that holds this file."""
        return os.fstat(self._fd).st_dev

    def read_at(self, offset: int, size: int) -> memoryview:
        """Read `size` bytes at `offset`, or fewer at the end of the file.

        Raises `Unreadable`. While the disk is `memory_only`, raises `NotInMemory` instead of waiting for the disk.
        """
        began = perf_counter()
        try:
            if self._disk.memory_only and not self._in_memory:
                return self._read_cached(offset, size)
            return memoryview(calls.pread(self._fd, size, offset))
        except OSError as error:
            raise self._unreadable(offset, size, error) from error
        finally:
            if perf_counter() - began >= NOTED_S:
                self._note_slow(Work.READ, began)

    def _note_slow(self, work: Work, began: float) -> None:
        """Report a slow call, which has just ended, to the disk's meter."""
        self._threads.meter.note(TimedCall(work, began, perf_counter(), blocks_loop=trio.lowlevel.in_trio_run()))

    def _unreadable(self, offset: int, size: int, error: OSError) -> Unreadable:
        """Make the error for a failed read, and report it to the disk's `on_unreadable`. The caller raises it."""
        sentence = f"the disk cannot read {size} bytes at {offset} of {self.path}: {error.strerror}"
        return reported(self._disk, self.path, Unreadable(sentence, span=(offset, size)))

    def next_data(self, offset: int) -> int:
        """The next offset that may hold data. A file system that does not track holes returns `offset`."""
        size = self.size
        if offset >= size or SEEK_DATA is None:
            return min(offset, size)
        try:
            return os.lseek(self._fd, offset, SEEK_DATA)
        except OSError as error:
            # ENXIO means that only a hole follows.
            return size if error.errno == errno.ENXIO else offset

    def _read_cached(self, offset: int, size: int) -> memoryview:
        """Read from the page cache. Raises `NotInMemory` if the read would wait for the disk."""
        wanted = min(size, self.size - offset)
        try:
            found = self._in_cache(offset, wanted) if wanted > 0 else memoryview(b"")
        except BlockingIOError:
            found = None
        except OSError as error:
            raise self._unreadable(offset, size, error) from error
        if found is None or len(found) < wanted:
            # A thread has tried to load these bytes, and has failed. With `NotInMemory`, the caller would load them again and again.
            if (failed := self._not_loaded.pop((offset, size), None)) is not None:
                raise self._unreadable(offset, size, failed) from failed
            # A short read is complete if it has reached the real end of the file: the file was truncated, and has no more to load.
            if found is None or offset + len(found) < os.fstat(self._fd).st_size:
                raise NotInMemory(self, offset, size)
        return found

    def _in_cache(self, offset: int, size: int) -> memoryview:
        """Read without waiting for the disk. Raises `BlockingIOError` if the bytes are not in memory.

        With RWF_NOWAIT, the result may be only the first part of the bytes, as far as they are in memory.
        """
        if self._pages is None:
            try:
                if sys.platform == "linux" and RWF_NOWAIT:
                    data = bytearray(size)
                    return memoryview(data)[: os.preadv(self._fd, [data], offset, RWF_NOWAIT)]
            except OSError as error:
                if error.errno != errno.EOPNOTSUPP:
                    raise
            from .page_cache import PageCache  # imported late: it needs ctypes

            self._pages = PageCache(self._fd)
        if not self._pages.holds(offset, size):
            there = min(size, os.fstat(self._fd).st_size - offset)  # less if the file was truncated
            if there > 0 and not self._pages.holds(offset, there):
                raise BlockingIOError
        return memoryview(calls.pread(self._fd, size, offset))

    def write_at(self, offset: int, data: Buffer) -> None:
        """Write all of `data` at `offset`, extending the file if needed. Raises `DiskFull`, `DiskFailed`."""
        size = len(data) if type(data) is bytes else memoryview(data).nbytes
        done = 0
        began = perf_counter()
        try:
            done = calls.pwrite(self._fd, data, offset)
            while done < size:  # a nearly full disk, or more than 2 GiB
                done += calls.pwrite(self._fd, memoryview(data).cast("B")[done:], offset + done)
        except OSError as error:
            raise_translated(error, f"write to {self.path}", self._root)
        finally:
            # A write that has failed halfway may have extended the file too.
            if offset + done > self._size and done:
                self._size = offset + done
            if perf_counter() - began >= NOTED_S:
                self._note_slow(_WRITE, began)
            else:
                # A quick write ends the meter's count of consecutive slow ones.
                self._threads.meter.in_a_row[_WRITE] = 0

    def truncate(self, size: int) -> None:
        """Cut or extend (with zeros)."""
        with translated_errors(f"truncate {self.path}", self._root):
            os.ftruncate(self._fd, size)
        self._size = size

    async def sync(self) -> None:
        await self._threads.run(self._timed_sync)

    def _timed_sync(self) -> None:
        call = self._threads.meter.begin(work_of_sync(self.path))
        try:
            self.sync_blocking()
        finally:
            self._threads.meter.end(call)

    def sync_blocking(self) -> None:
        """Make the file's data durable, and block the calling thread until then. Raises `DiskFailed`."""
        with self:
            try:
                full_sync(self._fd)
            except OSError as error:
                raise DiskFailed(f"cannot make {self.path} durable: {error.strerror}") from error

    def load(self, offset: int, size: int) -> None:
        """Load a part of the file into the page cache. Runs in a thread. An error is not raised here, but by the next read."""
        with suppress(DiskFailed), self, self._threads.meter.timing(Work.READ):
            try:
                loaded = len(calls.pread(self._fd, size, offset))
                if self._pages is not None and loaded:
                    # tmpfs never caches a hole, so the next read would raise `NotInMemory` again. If the bytes that were just read are not
                    # in the page cache, later reads of this file skip the check.
                    with closing(type(self._pages)(self._fd)) as pages:
                        self._in_memory = not pages.holds(offset, loaded)
            except OSError as error:
                self._not_loaded[offset, size] = error.with_traceback(None)

    def load_ahead(self, parts: Sequence[tuple[int, int]]) -> int:
        """Load those of the parts that are not in the page cache, for at most `AHEAD_S`. Runs in a thread, and returns how many it read.

        The bytes around a part are loaded too. They hold the records of other queues, and a group that is behind soon reads those as well.

        It raises no error. A part that cannot be read gets a `load` of its own later.
        """
        from .page_cache import PageCache  # imported late: it needs ctypes

        count = 0
        until = perf_counter() + AHEAD_S
        with suppress(DiskFailed, OSError), self, closing(PageCache(self._fd)) as pages:
            for offset, size in parts:
                if perf_counter() > until:
                    break
                if not pages.holds(offset, size):
                    start = offset - offset % AROUND_BYTES
                    with self._threads.meter.timing(Work.READ):
                        calls.pread(self._fd, max(AROUND_BYTES, offset + size - start), start)
                    count += 1
        return count

    def __enter__(self) -> None:
        """Keep the descriptor open while a thread uses it. Raises `DiskFailed` if the file is closed already."""
        with self._lock:
            if self._closing:
                raise DiskFailed(f"{self.path} was closed before it was synced")
            self._users += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            if self._closing and not self._users:
                os.close(self._fd)

    def close(self) -> None:
        """Close the descriptor as soon as no thread uses it."""
        with self._lock:
            if self._closing:
                return
            self._closing = True
            if self._pages is not None:
                self._pages.close()
            if not self._users:
                os.close(self._fd)


def full_sync(fd: int) -> None:
    """Make a file's data durable, with the strongest call that the file system has.

    On macOS, fsync does not flush the drive's cache, so F_FULLFSYNC is used. Network and shared folders lack that, and get fsync.
    """
    if sys.platform != "win32" and FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, FULL_SYNC)
            return
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
                raise
    _fdatasync(fd)
