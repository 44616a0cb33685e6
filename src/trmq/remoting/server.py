"""The server: one reader task per accepted connection. All other tasks are shared (see `Hub`)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Protocol, TypeVar

import trio

from trmq.errors import ConnectionLost
from trmq.host import Address, Host
from trmq.remoting.budget import Budget
from trmq.remoting.connection import Connection
from trmq.remoting.delay_histogram import loop_delay
from trmq.remoting.hub import Hub
from trmq.remoting.limits import Limits
from trmq.remoting.meter import RequestMeter, metered
from trmq.remoting.reader import ConnectionReader
from trmq.remoting.service import Service
from trmq.runtime.nursery import name_task_after
from trmq.tls import when_proxied

log = logging.getLogger("trmq.remoting")


class HasEnds(Protocol):
    local: Address
    peer: Address


T = TypeVar("T", bound=HasEnds)
OWN_CONNECTIONS = 64
"""File descriptors reserved for slaves, and for connections to name servers and brokers."""
UNCOUNTED_SHARE = 8
"""One eighth of the memory is reserved for uncounted uses: fragmentation, and the second copy of the current request."""


def server_budget(host: Host, *, connections_max: int, bytes_max: int) -> Budget[Connection]:
    """The budget for all ports of a process. It reserves descriptors for the process's own files and connections."""
    room = host.open_files_max() - host.disk.files_max - OWN_CONNECTIONS
    return Budget(connections_max=max(1, min(connections_max, room)), bytes_max=bytes_max - bytes_max // UNCOUNTED_SHARE)


class Admission:
    """Counts the new connections of one port in a budget."""

    def __init__(self, host: Host, budget: Budget[Any], port: int) -> None:
        self._host = host
        self._budget = budget
        self._port = port
        self._refusing = False

    def admit(
        self, stream: trio.abc.Stream, make: Callable[[trio.abc.Stream, Address, Address], T], proxied: Callable[[T], None] | None = None
    ) -> T | None:
        """Count a new stream in the budget, and return the connection that `make` builds from it and its two ends.

        Returns None if the budget is full, or the peer has disconnected. The caller then closes the stream.

        A header of the PROXY protocol changes the connection's ends in its first read. Then `proxied` is called.
        """
        budget = self._budget
        logged = self._refusing
        self._refusing = budget.full
        if self._refusing:
            if not logged:
                log.warning("there are %d connections, the limit: port %d closes new ones at once", budget.connections_max, self._port)
            return None
        try:
            local, peer = self._host.ends(stream)
        except (OSError, ConnectionLost):
            return None  # the peer has already disconnected
        conn = make(stream, local, peer)

        def take_ends(local: Address, peer: Address) -> None:
            conn.local = local
            conn.peer = peer
            if proxied is not None:
                proxied(conn)

        when_proxied(stream, take_ends)
        for silent in budget.enter(conn):
            silent.close_soon(
                f"there are {budget.connections_max} connections, the limit, and this connection has sent no request or has not "
                "authenticated"
            )
        return conn


async def serve_remoting(
    host: Host,
    service: Service,
    address: Address,
    limits: Limits | None = None,
    budget: Budget[Connection] | None = None,
    *,
    key: str = "listenPort",
    meter: RequestMeter | None = None,
    task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Listen on `address` and serve every connection until cancelled; `task_status.started` gets the bound address.

    Several ports may share a `budget`. A connection that fails ends alone; a bug in the service (an AssertionError) ends the server.
    Raises `ConfigError` if the port cannot be bound; it names `key` as the setting for this port.
    """
    limits = limits or Limits()
    budget = budget or Budget()
    delay = loop_delay()
    service = metered(service, meter)
    listeners = list(await host.listen(address, key=key))
    bound = host.bound(listeners[0])
    admission = Admission(host, budget, bound[1])

    async def serve_one(stream: trio.abc.Stream) -> None:
        if (conn := admission.admit(stream, hub.connection, service.opened)) is not None:
            name_task_after(ConnectionReader.run)
            await ConnectionReader(hub, conn, service).run()

    async with trio.open_nursery() as nursery:
        hub = Hub(host, limits, nursery, budget)
        hub.delay = delay
        nursery.start_soon(hub.run)
        task_status.started(bound)
        await trio.serve_listeners(serve_one, listeners, handler_nursery=nursery)
