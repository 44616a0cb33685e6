"""Handlers of one connection that wait for something, while it goes on."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from trmq.remoting.hub import Hub
from trmq.remoting.service import Job
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response

if TYPE_CHECKING:
    from trmq.remoting.connection import Connection

FREE_BYTES = 8 * 1024
"""So much of a request is not counted: a consumer that always has some pull waiting for the disk would be taken for one that hoards."""


class Jobs:
    """`len` says how many are waiting. The connection is named with each: were it kept here, no connection would be freed at its end, but
    only when the collector comes."""

    __slots__ = ("_bell", "_hub", "_scopes", "size")

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._bell: trio.Event | None = None
        self._scopes: set[trio.CancelScope] = set()
        self.size = 0
        """Bytes of their requests, for the budget."""

    def __len__(self) -> int:
        return len(self._scopes)

    def start(self, conn: Connection, job: Job, command: Command) -> None:
        """Run one more, or refuse it: only so many wait at the same time."""
        if len(self._scopes) >= self._hub.limits.jobs_max:
            if not command.is_oneway:
                remark = f"[OVERLOAD]more than {self._hub.limits.jobs_max} waiting requests on one connection"
                conn.post(encode_response(command, ResponseCode.SYSTEM_BUSY, remark=remark))
            return
        scope = trio.CancelScope()
        self._scopes.add(scope)
        size = max(0, command.keep() - FREE_BYTES)
        self._count(conn, size)
        self._hub.nursery.start_soon(self._run, conn, job, command, scope, size)

    def _count(self, conn: Connection, size: int) -> None:
        if size:
            self.size += size
            conn.account()

    async def _run(self, conn: Connection, job: Job, command: Command, scope: trio.CancelScope, size: int) -> None:
        answer: bytes | None = None
        with scope:
            try:
                answer = await job.run()
            except AssertionError:
                raise
            except Exception as error:
                answer = conn.failed(command, error)
        self._scopes.discard(scope)
        self._count(conn, -size)
        if self._bell is not None:
            self._bell.set()
            self._bell = None
        if answer is not None and not command.is_oneway:
            conn.post(answer)

    async def fewer_than(self, count: int) -> None:
        """Return when so many do not wait any more. All may have ended before this is asked for: their answers are written first."""
        while len(self) >= count:
            self._bell = self._bell or trio.Event()
            await self._bell.wait()

    def cancel(self) -> None:
        """The connection has ended."""
        for scope in self._scopes:
            scope.cancel()
