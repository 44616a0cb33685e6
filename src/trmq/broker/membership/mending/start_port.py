"""`StartPort`: gives other members copies while an open store has damage, and its first round has not opened the ports.

The start may wait for a damaged table record, while the member that has it waits for another record of this log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio


class StartPort:
    """Runs `serve` at most once, from `open` to `close`."""

    def __init__(self, serve: Callable[[], Awaitable[None]]) -> None:
        self._serve = serve
        self._scope = trio.CancelScope()
        self._ended: trio.Event | None = None

    def open(self, nursery: trio.Nursery) -> None:
        """Begin to listen, unless the port was opened or closed before."""
        if self._ended is None and not self._scope.cancel_called:
            self._ended = trio.Event()
            nursery.start_soon(self._run, self._ended)

    async def _run(self, ended: trio.Event) -> None:
        try:
            with self._scope:
                await self._serve()
        finally:
            ended.set()

    async def close(self) -> None:
        """Return when the port is free."""
        self._scope.cancel()
        if self._ended is not None and not self._ended.is_set():
            await self._ended.wait()
