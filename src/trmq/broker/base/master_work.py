"""How a master's background work appends records, and how it waits for a disk that is full or blocks a write."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import trio

from trmq.errors import DiskFull
from trmq.host import WouldBlock
from trmq.log import Store
from trmq.log.durability.flush_schedule import SPACE_RETRY_S

T = TypeVar("T")


async def wait_for_disk(error: WouldBlock | DiskFull) -> None:
    """Return when what has raised this error is worth another attempt."""
    if isinstance(error, WouldBlock):
        await error.over()
    else:
        await trio.sleep(SPACE_RETRY_S)  # no event reports free space


async def with_room(attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat `attempt` until it raises neither `WouldBlock` nor `DiskFull`."""
    while True:
        try:
            return await attempt()
        except (WouldBlock, DiskFull) as error:
            refusal = error.with_traceback(None)  # the frames may hold all state of the attempt
        await wait_for_disk(refusal)
        await trio.lowlevel.checkpoint_if_cancelled()  # as in `write_all`


async def write_all(appends: Iterable[Callable[[], T]], commit: Callable[[], Awaitable[None]]) -> list[T]:
    """Call each of `appends`, and commit. One that raises `WouldBlock` is called again, after those before it are committed.

    Raises `DiskFull`: then the records since the last such wait are gone.
    """
    results = []
    for append in appends:
        while True:
            try:
                results.append(append())
                break
            except WouldBlock as blocked:
                over = blocked.over
            await commit()
            await over()
            await trio.lowlevel.checkpoint_if_cancelled()  # the step that ended the wait may have deposed this master
    await commit()
    return results


@contextmanager
def beyond_the_disk_limit(store: Store) -> Iterator[None]:
    """Append although the disk is too full for sends. Do not await inside."""
    refusal = store.refuse_writes
    store.refuse_writes = None
    try:
        yield
    finally:
        store.refuse_writes = refusal
