"""Reads data that may not be in the page cache, without blocking the event loop on the disk."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import TypeVar

import trio

from trmq.host import Disk, NotInMemory, WouldBlock

T = TypeVar("T")
LOADS_MAX = 64
"""Attempts of one read. The last one blocks the event loop if it must. A pull needs two or three."""


def read_in_steps(disk: Disk, read: Callable[[], T]) -> Generator[Callable[[], Awaitable[None]], None, T]:
    """Return the result of `read`. Yield each load that the caller must await before the next attempt.

    During an attempt, the disk raises `NotInMemory` where it would wait. `read` then runs again from its start, so it must be safe to
    repeat.
    """
    for number in range(LOADS_MAX):
        disk.memory_only = number + 1 < LOADS_MAX
        try:
            return read()
        except NotInMemory as missing:
            load = partial(disk.load, missing)
        finally:
            disk.memory_only = False
        yield load
    raise AssertionError("the last attempt waits for the disk")


async def loaded(disk: Disk, read: Callable[[], T]) -> T:
    """Return the result of `read`, and await the loads that it needs."""
    steps = read_in_steps(disk, read)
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
    """Return the result of `read` without waiting. Raises `WouldBlock` if it needs the disk: wait for that, then call again."""
    disk.memory_only = True
    try:
        return read()
    except NotInMemory as missing:
        raise WouldBlock(partial(disk.load, missing)) from None
    finally:
        disk.memory_only = False
