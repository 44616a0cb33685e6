"""Finishes the work that a store has under way, before it changes its role, truncates its log or closes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from trmq.errors import CorruptRecord, DiskFull
from trmq.host import WouldBlock
from trmq.log.base.index_files import UNUSABLE
from trmq.log.entries import LogDispatcher
from trmq.log.store import Store

DISPATCH_BYTES = 128 << 10
"""A follower dispatches this much between two pauses."""


async def settle_writes(store: Store) -> None:
    """Wait for a blocked write, if there is one. Raises `DiskFull` if it failed: then none of its records exists."""
    while (blocked := store.log.blocked) is not None:
        await blocked.over()
        with suppress(WouldBlock):  # another task waited, too, and has written more
            store.commit()


async def flush_all(store: Store, flush: Callable[[], Awaitable[object]]) -> None:
    """Wait for a blocked write, then run the driver's `flush`."""
    # The blocked write has failed, so its records do not exist. The earlier ones still need their flush.
    with suppress(DiskFull):
        await settle_writes(store)
    await flush()


async def drain(store: Store, flush: Callable[[], Awaitable[object]], pause: Callable[[], Awaitable[None]]) -> bool:
    """Prepare an open store for the next role. False if it must be closed and recovered instead. See `StoreService.drain`."""
    await flush_all(store, flush)
    await finish_dispatch(store, store.max_phy, pause)
    return not store.follows


async def finish_dispatch(store: Store, end: int, pause: Callable[[], Awaitable[None]]) -> None:
    """Dispatch a flushed log and detach its released follower, which may stop at `end`.

    The store accepts appends afterwards, unless copied records are left undispatched. Then `store.follows` stays true."""
    if (follower := store.follower) is not None and follower.released:
        await _dispatch_copied(store, follower, end, pause)
        store.follower = None
        store.follows = store.confirm < store.max_phy
    while not store.follows and store.confirm < store.flushed:
        store.confirm_limit = None
        store.set_confirm(store.flushed)
        await pause()
    store.confirm_limit = None


async def _dispatch_copied(store: Store, follower: LogDispatcher, end: int, pause: Callable[[], Awaitable[None]]) -> None:
    """Dispatch the flushed records that the follower has copied, up to about `end`. An error only ends this early."""
    with suppress(CorruptRecord, DiskFull, *UNUSABLE):  # the next follower meets the same error and reports it
        while store.confirm < min(end, store.flushed):
            try:
                follower.dispatch(DISPATCH_BYTES)
            except WouldBlock as blocked:
                await blocked.over()
            await pause()
