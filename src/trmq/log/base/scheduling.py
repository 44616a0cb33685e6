"""What `Durability` needs of an event loop: locks, a shield against cancellation, a pause and a clock."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext

import attrs


async def no_wait() -> None:
    """Return at once."""


@attrs.frozen
class Scheduling:
    """The defaults fit a driver that runs each operation to its end before it begins the next. `StoreService` passes Trio's tools."""

    lock: Callable[[], AbstractAsyncContextManager[object]] = nullcontext
    """Makes a lock that tasks get in the order in which they asked."""
    shield: Callable[[], AbstractContextManager[object]] = nullcontext
    """Protects a block from cancellation."""
    pause: Callable[[], Awaitable[None]] = no_wait
    """Lets other tasks run."""
    clock: Callable[[], float] = lambda: 0.0
    """In seconds. Long work logs its progress by it."""
