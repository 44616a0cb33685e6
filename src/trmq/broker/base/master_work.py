"""`MasterWork`: background work that appends records, and so runs only on the working master."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

import trio

from trmq.log import Store


class MasterWork(Protocol):
    """A feature adds one to `BrokerState.master_work`. The master's role runs it, once for each round."""

    async def run(self) -> None:
        """Work until `stop`. Raises `DiskFailed`."""

    def stop(self) -> None:
        """Append nothing more: this master was replaced."""

    async def stopped(self) -> None:
        """Stop, and return when the state agrees with all appended records. The master then hands over to a slave."""


class Stoppable:
    """`stop` and `stopped` for a `MasterWork` that runs inside `running`."""

    def __init__(self) -> None:
        self._scope = trio.CancelScope()
        self._ended: trio.Event | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        self._scope, self._ended = trio.CancelScope(), trio.Event()
        try:
            with self._scope:
                yield
        finally:
            self._ended.set()

    def stop(self) -> None:
        """Cancel the work. A shielded commit that has begun is finished."""
        self._scope.cancel()

    async def stopped(self) -> None:
        self.stop()
        if self._ended is not None:
            await self._ended.wait()


@contextmanager
def beyond_the_disk_limit(store: Store) -> Iterator[None]:
    """Append although the disk is too full for sends. Do not await inside."""
    refusal, store.refuse_writes = store.refuse_writes, None
    try:
        yield
    finally:
        store.refuse_writes = refusal
