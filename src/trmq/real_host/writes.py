"""Decides whether the event loop or a thread does a write.

A write to the page cache is usually quick, but the system can block it for seconds. A thread protects the event loop from that, and
costs as much as serving a small message. So the thread writes when writes are few, for a while after a slow write, and during a rare
sync. The event loop does a stream of quick writes itself: only the first blocked write of a stream delays all clients.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import cast

import trio

from trmq.common.disk_meter import DiskMeter, Work
from trmq.host import WouldBlock, Write

from .file import OPEN_FLAGS, RealFile
from .positional import calls
from .threads import SYNCS_MAX, THREAD_WAIT_S, DiskThreads, unless_no_thread

# A stream of writes: at least `STREAM_MIN` writes, each within `PAUSE_S` of the last one.
PAUSE_S = 0.01
STREAM_MIN = 32


# The time allowed to receive and prepare a large write. It does not count as a pause.
GATHER_S_PER_BYTE = 2e-7
GATHER_S_MAX = 0.04

LOOP_WAIT_S = 0.001
"""How long the event loop waits for the write thread before it continues."""
SLOW_S = 0.02
SAMPLE_S = 0.05
AFTER_SLOW_S = 10.0
"""After a slow write, the thread does all writes for this long."""


class WriteScheduler:
    """Implements `Disk.write` and `Disk.ready` for one disk."""

    def __init__(self, root: str, threads: DiskThreads) -> None:
        self._root = root
        self._threads = threads
        self._writer: WriteThread | None = None
        self._processor: ProcessorWaits | None = None
        self._probe: int | None = None
        self._quick_until = self._slow_until = 0.0  # until these times (`time.perf_counter`), expect a quick or a slow write
        self._in_a_row = 0  # writes of a stream

    def write(self, writes: Sequence[Write]) -> None:
        now = time.perf_counter()
        if self._processor is None:
            self._processor = ProcessorWaits()
        late = now - self._quick_until
        if late >= 0:
            late -= min(GATHER_S_MAX, sum([len(data) for _, _, data in writes]) * GATHER_S_PER_BYTE)
        if late < 0:
            self._in_a_row += 1
        else:  # a long stream outlives a short pause, such as a client's garbage collection
            self._in_a_row = max(0, min(self._in_a_row, 2 * STREAM_MIN) - 1 - int(late / PAUSE_S))
        if late < 0 and self._in_a_row >= STREAM_MIN and not self._threads.in_rare_sync:
            if now >= self._processor.sample_at:
                self._processor.sample(now)
            for file, offset, data in writes:
                file.write_at(offset, data)
            after = time.perf_counter()
            if after - now > SLOW_S and after - now - self._processor.since_last() > SLOW_S:
                self._slow_until = after + AFTER_SLOW_S
        else:
            after = self._write_in_thread(writes, now)
        self._quick_until = after + PAUSE_S if after >= self._slow_until else 0.0

    def _write_in_thread(self, writes: Sequence[Write], now: float) -> float:
        """Returns the time at which the write ended."""
        writer = self._writer or self.start_thread()
        try:
            writer.write(writes)
        except WouldBlock:
            if now >= self._quick_until and writer.delayed_by_disk:
                self._slow_until = now + AFTER_SLOW_S
            self._quick_until = 0.0
            raise
        return time.perf_counter()

    def start_thread(self) -> WriteThread:
        if self._writer is None:
            self._writer = WriteThread(f"writes to {self._root}", self._threads.meter)
        return self._writer

    async def ready(self) -> None:
        """Wait until the disk accepts writes: a thread writes one byte to an unnamed file."""
        if self._probe is None:
            self._probe = -1
            if sys.platform == "linux":
                with suppress(OSError, AttributeError):  # a system that has no such files, or a full disk
                    self._probe = os.open(self._root, os.O_TMPFILE | os.O_RDWR | OPEN_FLAGS)
        if self._probe >= 0:
            await self._threads.run(lambda: _try_write(cast("int", self._probe), self._threads.meter))

    def __del__(self) -> None:
        if self._writer is not None:
            self._writer.end()
        if self._processor is not None:
            self._processor.close()
        if self._probe is not None and self._probe >= 0:
            os.close(self._probe)


class WriteThread:
    """A thread for writes that the system may block."""

    def __init__(self, name: str, meter: DiskMeter) -> None:
        self._meter = meter
        self._asked: SimpleQueue[tuple[Sequence[Write], WouldBlock, threading.Lock] | None] = SimpleQueue()
        self.delayed_by_disk = False
        """The disk delayed the last write, and not a busy machine."""
        self._watchers = trio.CapacityLimiter(SYNCS_MAX)  # name lookups may use up Trio's default limiter
        self._thread = threading.Thread(target=self._loop, name=name, daemon=True)
        self._thread.start()

    def write(self, writes: Sequence[Write]) -> None:
        """Return when everything is written. Raises `WouldBlock` if that takes too long."""
        running = threading.Lock()  # ten times cheaper than an event
        running.acquire()
        held = WouldBlock(partial(_released, running, self._watchers))
        self._asked.put((writes, held, running))
        try:
            deadline = time.perf_counter() + SLOW_S
            while not _wait_for(running, LOOP_WAIT_S):
                # wait once more: the write thread may have needed the interpreter lock
                self.delayed_by_disk = not waits_for_a_processor(self._thread) and not _wait_for(running, LOOP_WAIT_S)
                if self.delayed_by_disk or time.perf_counter() > deadline:
                    raise held
            if held.error is not None:
                raise held.error
        finally:
            del held  # break the cycle between the error and this frame, which would keep the callers' objects alive

    def _loop(self) -> None:
        while (work := self._asked.get()) is not None:
            writes, held, running = work
            call = self._meter.begin(Work.WRITE)
            try:
                for file, offset, data in writes:
                    with cast("RealFile", file):
                        file.write_at(offset, data)
            except Exception as error:
                held.error = error.with_traceback(None)
            self._meter.forget(call)  # each file has reported its own write
            held.done = True
            running.release()

    def end(self) -> None:
        self._asked.put(None)


def _wait_for(lock: threading.Lock, seconds: float = -1) -> bool:
    """Whether the lock is released in time. Does not keep the lock."""
    if free := lock.acquire(True, seconds):
        lock.release()
    return free


async def _released(lock: threading.Lock, threads: trio.CapacityLimiter) -> None:
    while lock.locked():
        with unless_no_thread():
            await trio.to_thread.run_sync(_wait_for, lock, abandon_on_cancel=True, limiter=threads)
            return
        await trio.sleep(THREAD_WAIT_S)


def waits_for_a_processor(thread: threading.Thread) -> bool:
    """Whether the thread is ready to run, so the disk does not block it. False if the system does not tell."""
    try:
        with open(f"/proc/self/task/{thread.native_id}/stat", "rb") as file:
            return file.read().rpartition(b") ")[2][:1] == b"R"
    except OSError:
        return False


class ProcessorWaits:
    """Measures the seconds that the event loop's thread waits for a processor. The rest of a write's time is spent on the disk. Always 0
    if the system does not tell."""

    def __init__(self) -> None:
        self._fd = -1
        with suppress(OSError):
            self._fd = os.open("/proc/thread-self/schedstat", os.O_RDONLY | OPEN_FLAGS)
        self._seen = self._so_far()
        self.sample_at = 0.0

    def _so_far(self) -> float:
        return int(calls.pread(self._fd, 64, 0).split()[1]) / 1e9 if self._fd >= 0 else 0.0

    def since_last(self) -> float:
        before = self._seen
        self._seen = self._so_far()
        return self._seen - before

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def sample(self, now: float) -> None:
        """Call this at `sample_at`, so that the next `since_last` covers a short time."""
        self.sample_at = now + SAMPLE_S
        self._seen = self._so_far()


def _try_write(fd: int, meter: DiskMeter) -> None:
    with suppress(OSError), meter.timing(Work.WRITE, is_proof=False):  # the next real write reports the error
        calls.pwrite(fd, b"\0", 0)
