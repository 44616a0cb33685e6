"""The threads that wait for the disk, so that the event loop does not."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property

import trio

from trmq.common.disk_meter import DiskMeter

SYNCS_MAX = 16
"""Syncs that may run at the same time, for all files together."""
LOADS_MAX = 8
"""Reads from the disk that may run at the same time."""
THREAD_WAIT_S = 0.1
NO_THREAD = "can't start new thread"
"""Python's message when the user or the container has reached its limit of threads."""
NO_THREAD_AT_EXIT = "can't create new thread at interpreter shutdown"
"""Python 3.12's message in `atexit`, where `trmq.sync` closes its clients."""
RARE = 0.02
"""Syncs are rare if they take less than this share of the time."""
_ONE = (1).to_bytes(8, sys.byteorder)


class DiskThreads:
    """Runs the blocking calls of one disk."""

    def __init__(self, root: str) -> None:
        self._root = root
        self.meter = DiskMeter(time.perf_counter)
        self._dedicated: DedicatedThread | None = None
        self.in_rare_sync = False
        """A sync is running, and syncs are rare. Writes go to a thread meanwhile, because a sync often blocks them."""
        self._syncs_are_rare = False
        self._last_ended = time.perf_counter()

    @cached_property
    def sync_limiter(self) -> trio.CapacityLimiter:
        return trio.CapacityLimiter(SYNCS_MAX)

    @cached_property
    def load_limiter(self) -> trio.CapacityLimiter:
        return trio.CapacityLimiter(LOADS_MAX)

    async def run(self, work: Callable[[], None]) -> None:
        """Run `work` in a thread and wait for its end, even after a cancellation.

        The dedicated thread needs half the time and CPU of Trio's thread pool. The pool is used while that thread is busy.
        """
        began = time.perf_counter()
        self.in_rare_sync = self._syncs_are_rare
        try:
            await self._run(work)
        finally:
            now = time.perf_counter()
            self._syncs_are_rare = now - began < (now - self._last_ended) * RARE
            self._last_ended = now
            self.in_rare_sync = False

    async def _run(self, work: Callable[[], None]) -> None:
        """Choose the thread for `work`: the dedicated one if it is free, or else one of the pool."""
        thread = self._dedicated
        if thread is None and sys.platform == "linux" and hasattr(os, "eventfd"):
            thread = self._dedicated = DedicatedThread(f"disk {self._root}")
        if thread is None or thread.busy:
            await trio.lowlevel.checkpoint_if_cancelled()
            with trio.CancelScope(shield=True):  # also while the pool is full: half a flush would count as a failed flush
                await self.run_in_pool(work, self.sync_limiter)
        else:
            await thread.run(work)

    async def run_in_pool(self, work: Callable[[], None], limiter: trio.CapacityLimiter) -> None:
        """Run `work` in Trio's thread pool. If no thread can be started, wait for the dedicated thread."""
        while True:
            with unless_no_thread():
                await trio.to_thread.run_sync(work, limiter=limiter)
                return
            if self._dedicated is not None and not self._dedicated.busy:
                await self._dedicated.run(work)
                return
            await trio.sleep(THREAD_WAIT_S)

    def __del__(self) -> None:
        if self._dedicated is not None:
            self._dedicated.end()


class DedicatedThread:
    """A thread that runs one function at a time. Linux only.

    Each direction has an eventfd. So one write wakes the other side, and neither side waits for a Python lock.
    """

    def __init__(self, name: str) -> None:
        self.busy = False
        self._work: Callable[[], None] | None = None
        self._error: BaseException | None = None
        self._asked = _new_eventfd(blocks=True)
        self._done = _new_eventfd(blocks=False)
        threading.Thread(target=self._loop, name=name, daemon=True).start()

    async def run(self, work: Callable[[], None]) -> None:
        """Run `work` in the thread and raise its error. A cancellation waits until it ends. Call this only when not `busy`."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self.busy = True  # stays set if the event loop fails in here
        self._work = work
        os.write(self._asked, _ONE)
        try:
            await trio.lowlevel.wait_readable(self._done)
        except trio.Cancelled:  # raised again at the next checkpoint; a shield from the start would slow down every flush
            with trio.CancelScope(shield=True):
                await trio.lowlevel.wait_readable(self._done)
        os.read(self._done, 8)
        error = self._error
        self._error = None
        self.busy = False
        if error is not None:
            raise error

    def _loop(self) -> None:
        """The thread's main function. A wake-up without work ends it."""
        while True:
            os.read(self._asked, 8)
            work = self._work
            self._work = None
            if work is None:
                break
            try:
                work()
            except BaseException as error:
                self._error = error
            del work
            os.write(self._done, _ONE)
        os.close(self._asked)
        os.close(self._done)

    def end(self) -> None:
        """Stop the thread. No task may be inside `run`."""
        self._work = None
        os.write(self._asked, _ONE)


def _new_eventfd(*, blocks: bool) -> int:
    if sys.platform != "linux":
        raise NotImplementedError("trmq cannot wake a thread with eventfd on this operating system: only Linux has that system call")
    return os.eventfd(0, os.EFD_CLOEXEC | (0 if blocks else os.EFD_NONBLOCK))


@contextmanager
def unless_no_thread() -> Iterator[None]:
    """Leave the block without an error if no thread can be started. Another program is usually the cause, so this process continues."""
    try:
        yield
    except RuntimeError as error:
        if str(error) != NO_THREAD:
            raise
