"""Reads data that may not be in the page cache, without blocking the event loop on the disk.

A read of a damaged place of the log or of an index waits in the same way, for the repair.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

from trmq.errors import CorruptRecord, DiskFull, LogError
from trmq.host import Disk, NotInMemory, WouldBlock
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import CorruptIndex

T = TypeVar("T")
LOADS_MAX = 64
"""Attempts of one read. The last one blocks the event loop if it must. A pull needs two or three."""
REOPEN_POLL_S = 1.0
"""A query that has met a damaged key index tries again at this interval."""


class Unfinished(NotInMemory):
    """A read needs more work than fits into one step of the event loop. `step` does a part, and returns whether it was the last."""

    def __init__(self, folder: str, step: Callable[[], bool]) -> None:
        Exception.__init__(self, f"consume queue {folder} is being compared with the log")
        self._step = step

    async def load(self, disk: Disk) -> None:
        with suppress(Damaged, DiskFull, CorruptIndex, CorruptRecord):  # the next read meets the same error
            await trio.lowlevel.checkpoint()
            while not await loaded(disk, self._step, is_patient=False):
                await trio.lowlevel.checkpoint()


class IndexDamaged(NotInMemory, LogError):
    """A query has met damage, and its result could lack records. It waits until the closing of the store cancels it."""

    def __init__(self) -> None:
        LogError.__init__(self, "the key index is being built again: try again later")

    async def load(self, disk: Disk) -> None:
        await trio.sleep(REOPEN_POLL_S)


def read_in_steps(disk: Disk, read: Callable[[], T], *, is_patient: bool = True) -> Generator[Callable[[], Awaitable[None]], None, T]:
    """Return the result of `read`. Yield each load that the caller must await before the next attempt.

    During an attempt, the disk raises `NotInMemory` where it would wait. `read` then runs again from its start, so it must be safe to
    repeat. If no member has a sound copy of a damaged place, a patient reader waits on, and another gets `Damaged`.
    """
    loads = 0
    load: Callable[[], Awaitable[None]]
    while True:
        disk.memory_only = loads + 1 < LOADS_MAX
        try:
            return read()
        except Damaged as damaged:
            if not damaged.is_watched or (damaged.is_lasting and not is_patient):
                raise
            load = damaged.repaired if is_patient else partial(damaged.load, disk)
            loads = 0
        except NotInMemory as missing:
            load = partial(missing.load, disk)
            loads += 1
        finally:
            disk.memory_only = False
        yield load


async def loaded(disk: Disk, read: Callable[[], T], *, is_patient: bool = True) -> T:
    """Return the result of `read`, and await the loads that it needs. See `read_in_steps`."""
    steps = read_in_steps(disk, read, is_patient=is_patient)
    while True:
        try:
            load = next(steps)
        except StopIteration as end:
            found: T = end.value
            return found
        await load()
        # A load in a thread returns normally although the task was cancelled meanwhile. Then `read` must not run: a handler could hold a
        # request of a closed connection, and that hold would outlive its round.
        await trio.lowlevel.checkpoint_if_cancelled()


def read_nowait(disk: Disk, read: Callable[[], T]) -> T:
    """Return the result of `read` without waiting. Raises `WouldBlock` if it needs the disk: wait for that, then call again.

    Raises `Damaged` if no member has a sound copy.
    """
    disk.memory_only = True
    try:
        return read()
    except NotInMemory as missing:
        if isinstance(missing, Damaged) and missing.is_lasting:
            raise
        raise WouldBlock(partial(missing.load, disk)) from None
    finally:
        disk.memory_only = False
