"""Handlers that may read data outside the page cache. They wait for the disk in a thread, not on the event loop.

Such a handler runs with `Disk.memory_only` set. Usually its data is cached and it answers at once. Otherwise a `Job` loads the missing
bytes in a thread and runs the handler again. So the handler must change nothing before it reads. If a connection has `WAITING_MAX` jobs,
the request waits for one of them to end, and the connection's later requests wait too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol, TypeAlias, TypeVar

import trio

from trmq.host import NotInMemory, WouldBlock
from trmq.log import Store
from trmq.log.base.cold_reads import loaded, read_nowait
from trmq.remoting import Answer, Connection, Job
from trmq.wire.command import Command

WAITING_MAX = 32
"""The number of jobs at which a connection may start no more disk reads."""


class Reader(Protocol):
    store: Store


R = TypeVar("R", bound=Reader)
B = TypeVar("B")
HandlerOf: TypeAlias = Callable[[B, Connection, Command], Answer]
"""A handler that takes these parts of the broker."""


class Crowded(WouldBlock):
    """The connection has too many jobs to start this one."""

    def __init__(self, conn: Connection, job: Job) -> None:
        super().__init__(partial(conn.jobs.fewer_than, WAITING_MAX))
        self.job = job


def waits_for_the_disk(handler: HandlerOf[R]) -> HandlerOf[R]:
    """Wrap `handler` so that its disk reads leave the event loop. It must finish reading before it changes anything."""

    def run(broker: R, conn: Connection, command: Command) -> Answer:
        disk = broker.store.disk
        disk.memory_only = True
        try:
            return handler(broker, conn, command)
        except NotInMemory as missing:
            first = missing
        finally:
            disk.memory_only = False
        return after_load(handler, broker, conn, command, first)

    return run


def after_load(handler: HandlerOf[R], broker: R, conn: Connection, command: Command, missing: NotInMemory) -> Job:
    """Return the job that loads the `missing` data and runs the handler again. Raises `Crowded` if the connection has too many jobs."""
    # The traceback's frames will refer to the job. That cycle would keep all requests of the same socket read in memory.
    missing.__traceback__ = None
    job = Job(lambda: run_after(partial(broker.store.disk.load, missing), handler, broker, conn, command))
    if len(conn.jobs) >= WAITING_MAX:
        raise Crowded(conn, job)
    command.body = b""  # the body is not needed, and the wait may be long
    return job


def waits_in_order(handler: HandlerOf[R]) -> HandlerOf[R]:
    """Wrap `handler` so that later requests of the connection wait while a thread loads its data."""
    return lambda broker, conn, command: read_nowait(broker.store.disk, partial(handler, broker, conn, command))


async def run_after(
    wait: Callable[[], Awaitable[None]], handler: HandlerOf[R], broker: R, conn: Connection, command: Command
) -> bytes | None:
    """Await `wait`, and then run the handler until it finds its data in memory and is not blocked. Returns its answer."""
    disk = broker.store.disk
    await wait()
    while True:
        try:
            answer = await loaded(disk, partial(handler, broker, conn, command))
            break
        except WouldBlock as blocked:  # the log has paused during the read, for a deletion or a transfer
            await blocked.over()
            await trio.lowlevel.checkpoint()
    if isinstance(answer, Job):  # a static topic was remapped meanwhile
        return await answer.run()
    assert answer is None or isinstance(answer, bytes)
    return answer
