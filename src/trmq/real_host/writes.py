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

PAUSE_S = 0.01
"""A write continues a *stream* if it begins within this time after the end of the last one."""
STREAM_MIN = 32
"""The event loop writes by itself when a stream has this many writes."""
GATHER_S_PER_BYTE = 2e-7
"""The time allowed to receive and prepare each byte of a write. That time does not count as a pause of the stream."""
GATHER_S_MAX = 0.04
"""The limit of that time for one write."""

LOOP_WAIT_S = 0.001
"""The length of one wait of the event loop for the write thread. After it, the loop checks whether the disk blocks that thread."""
SLOW_S = 0.02
"""A write on the event loop is slow if the disk takes longer than this. The loop also waits only about this long for the write thread."""
SAMPLE_S = 0.05
"""The time between two samples of `ProcessorWaits` during a stream."""
AFTER_SLOW_S = 10.0
"""After a slow write, the thread does all writes for this long."""


class WriteScheduler:
    """Does each write of one disk on the event loop or in the `WriteThread`. Implements `Disk.write` and `Disk.ready`."""

    def __init__(self, root: str, threads: DiskThreads) -> None:
        self._root = root
        self._threads = threads
        self._writer: WriteThread | None = None
        self._processor: ProcessorWaits | None = None
        self._probe: int | None = None
        """The descriptor of the unnamed file of `ready`. None before the first call, and -1 if there is no such file."""
        # Times of `time.perf_counter`. A write before `_quick_until` continues the stream. Until `_slow_until`, the thread does all writes.
        self._quick_until = self._slow_until = 0.0
        self._in_a_row = 0
        """The number of writes in the present stream. A pause lowers it."""

    def write(self, writes: Sequence[Write]) -> None:
        """Do the writes in order: on the event loop during a stream of quick writes, and otherwise in the thread.

        Raises the errors of `write_at`, or `WouldBlock` if the thread does not finish in time.
        """
        now = time.perf_counter()
        if self._processor is None:
            self._processor = ProcessorWaits()
        # The seconds by which this write is too late to continue the stream. Negative if it is in time.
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
            # On a busy machine, a write also takes long because this thread waits for a processor. Only the rest counts as a slow disk.
            if after - now > SLOW_S and after - now - self._processor.since_last() > SLOW_S:
                self._slow_until = after + AFTER_SLOW_S
        else:
            after = self._write_in_thread(writes, now)
        self._quick_until = after + PAUSE_S if after >= self._slow_until else 0.0

    def _write_in_thread(self, writes: Sequence[Write], now: float) -> float:
        """Let the thread do the writes, and return the time at which they ended. `WouldBlock` ends the stream."""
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
        """Return the write thread, and start it if it does not run yet."""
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
        """The thread's work: the writes, the `WouldBlock` that gets their result, and a lock to release afterwards. None ends the
        thread."""
        self.delayed_by_disk = False
        """After `WouldBlock`: the disk has delayed that write, and not a busy machine."""
        self._watchers = trio.CapacityLimiter(SYNCS_MAX)  # name lookups may use up Trio's default limiter
        self._thread = threading.Thread(target=self._loop, name=name, daemon=True)
        self._thread.start()

    def write(self, writes: Sequence[Write]) -> None:
        """Give the writes to the thread, and block the event loop for a short time until they are done. Raises their error.

        Raises `WouldBlock` if the disk blocks the thread, or after `SLOW_S`. The thread then goes on, and puts the result into that
        exception.
        """
        running = threading.Lock()  # ten times cheaper than an event
        running.acquire()
        held = WouldBlock(partial(_released, running, self._watchers))
        self._asked.put((writes, held, running))
        try:
            deadline = time.perf_counter() + SLOW_S
            while not _wait_for(running, LOOP_WAIT_S):
                # A thread that is not ready to run waits for the disk, or only for the interpreter lock. A second wait tells which.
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
        """Let the thread end after the writes that it has been given."""
        self._asked.put(None)


def _wait_for(lock: threading.Lock, seconds: float = -1) -> bool:
    """Whether the lock is released in time. Does not keep the lock."""
    if free := lock.acquire(True, seconds):
        lock.release()
    return free


async def _released(lock: threading.Lock, threads: trio.CapacityLimiter) -> None:
    """Wait until the lock is released, without blocking the event loop. Polls if no thread can be started for the wait."""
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
        """When the next `sample` is due, as a time of `time.perf_counter`."""

    def _so_far(self) -> float:
        """The seconds that the thread has waited for a processor since its start. Linux gives them in nanoseconds."""
        return int(calls.pread(self._fd, 64, 0).split()[1]) / 1e9 if self._fd >= 0 else 0.0

    def since_last(self) -> float:
        """The seconds of waiting since the last call of this method or of `sample`."""
        before = self._seen
        self._seen = self._so_far()
        return self._seen - before

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def sample(self, now: float) -> None:
        """Begin a new measurement. Call this at `sample_at`, so that the next `since_last` covers a short time."""
        self.sample_at = now + SAMPLE_S
        self._seen = self._so_far()


def _try_write(fd: int, meter: DiskMeter) -> None:
    with suppress(OSError), meter.timing(Work.WRITE, is_proof=False):  # the next real write reports the error
        calls.pwrite(fd, b"\0", 0)
