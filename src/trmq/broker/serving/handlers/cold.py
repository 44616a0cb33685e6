"""Handlers that may read data outside the page cache. They wait for the disk in a thread, not on the event loop.

Such a handler runs with `Disk.memory_only` set. Usually its data is cached and it answers at once. Otherwise a `Job` loads the missing
bytes in a thread and runs the handler again. So the handler must change nothing before it reads. If a connection has `WAITING_MAX` jobs,
the request waits for one of them to end, and the connection's later requests wait too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from trmq.broker.state.round import Handler, Round
from trmq.host import NotInMemory, WouldBlock
from trmq.log.base.cold_reads import loaded, read_nowait
from trmq.remoting import Answer, Connection, Job
from trmq.wire.command import Command

WAITING_MAX = 32
"""The number of jobs at which a connection may start no more disk reads."""


class Crowded(WouldBlock):
    """The connection has too many jobs to start this one."""

    def __init__(self, conn: Connection, job: Job) -> None:
        super().__init__(partial(conn.jobs.fewer_than, WAITING_MAX))
        self.job = job


def waits_for_the_disk(handler: Handler) -> Handler:
    """Wrap `handler` so that its disk reads leave the event loop. It must finish reading before it changes anything."""

    def run(round_: Round, conn: Connection, command: Command) -> Answer:
        disk = round_.opened.store.disk
        disk.memory_only = True
        try:
            return handler(round_, conn, command)
        except NotInMemory as missing:
            first = missing
        finally:
            disk.memory_only = False
        return after_load(handler, round_, conn, command, first)

    return run


def after_load(handler: Handler, round_: Round, conn: Connection, command: Command, missing: NotInMemory) -> Job:
    """Return the job that loads the `missing` data and runs the handler again. Raises `Crowded` if the connection has too many jobs."""
    # The traceback's frames will refer to the job. That cycle would keep all requests of the same socket read in memory.
    missing.__traceback__ = None
    job = Job(lambda: run_after(partial(missing.load, round_.opened.store.disk), handler, round_, conn, command))
    if len(conn.jobs) >= WAITING_MAX:
        raise Crowded(conn, job)
    command.body = b""  # the body is not needed, and the wait may be long
    return job


def waits_in_order(handler: Handler) -> Handler:
    """Wrap `handler` so that later requests of the connection wait while a thread loads its data."""
    return lambda round_, conn, command: read_nowait(round_.opened.store.disk, partial(handler, round_, conn, command))


async def run_after(
    wait: Callable[[], Awaitable[None]], handler: Handler, round_: Round, conn: Connection, command: Command
) -> bytes | None:
    """Await `wait`, and then run the handler until it finds its data in memory and is not blocked. Returns its answer."""
    disk = round_.opened.store.disk
    await wait()
    await trio.lowlevel.checkpoint_if_cancelled()  # as in `loaded`: the connection may have closed during the wait
    while True:
        try:
            answer = await loaded(disk, partial(handler, round_, conn, command), is_patient=False)
            break
        except WouldBlock as blocked:  # the log has paused during the read, for a deletion or a transfer
            await blocked.over()
            await trio.lowlevel.checkpoint()
    if isinstance(answer, Job):  # a static topic was remapped meanwhile
        return await answer.run()
    assert answer is None or isinstance(answer, bytes)
    return answer
