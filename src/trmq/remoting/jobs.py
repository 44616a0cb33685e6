"""The handlers of one connection that wait in tasks of their own."""

from __future__ import annotations

import trio

from trmq.runtime.signals import Broadcast


class Jobs:
    """The waiting handlers of one connection. `len` counts them."""

    __slots__ = ("_ended", "_scopes", "size")

    def __init__(self) -> None:
        self._ended: Broadcast | None = None  # made when needed: an idle connection must cost little
        self._scopes: set[trio.CancelScope] = set()
        self.size = 0
        """Bytes of their requests, for the budget."""

    def __len__(self) -> int:
        return len(self._scopes)

    def add(self, size: int) -> trio.CancelScope:
        """Count one more job, whose request has `size` bytes. It must run in the returned scope."""
        scope = trio.CancelScope()
        self._scopes.add(scope)
        self.size += size
        return scope

    def remove(self, scope: trio.CancelScope, size: int) -> None:
        self._scopes.discard(scope)
        self.size -= size
        if self._ended is not None:
            self._ended.notify_all()

    async def fewer_than(self, count: int) -> None:
        """Wait until fewer than `count` jobs are left. That may be true already, because the reader writes its answers first."""
        while len(self) >= count:
            self._ended = self._ended or Broadcast()
            await self._ended.wait()

    def cancel(self) -> None:
        """Cancel all jobs."""
        for scope in self._scopes:
            scope.cancel()
