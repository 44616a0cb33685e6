"""`ProxyTable`: a name server's list of the running proxies for remoting clients.

Each proxy announces itself with its poll for the cluster, and finds the others in the answer.
"""

from __future__ import annotations

from collections.abc import Hashable

from trmq.errors import RemoteProtocolError
from trmq.host import Buffer
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import ProxyEntry, ProxyPoll

SILENT_S = 4.0
"""A proxy counts as dead after this time without a poll. It polls twice a second. One on a dead machine closes no connection."""

# A proxy beyond these limits is unknown to the others, and serves its own clients.
POLL_BYTES_MAX = 16 << 10
CONNECTIONS_MAX = 1024
PROXIES_MAX = 32


class ProxyTable:
    def __init__(self) -> None:
        self._entries: dict[Hashable, tuple[ProxyEntry, float]] = {}
        """By connection, with the time of its last poll. Each worker of a proxy has one."""

    def enter(self, conn: Hashable, body: Buffer, now: float) -> None:
        """Record the `ProxyPoll` in `body` for this connection. Raises `RemoteProtocolError`.

        A poll without an entry, or one that is too large, removes the connection's entry.
        """
        entry = decode_body(body, ProxyPoll).entry if len(body) <= POLL_BYTES_MAX else None
        if entry is None:
            self.forget(conn)
        elif not 0 < entry.port < 65536:
            raise RemoteProtocolError(f"a proxy cannot have the port {entry.port}: it must register with a port from 1 to 65535")
        elif conn in self._entries or len(self._entries) < CONNECTIONS_MAX:
            self._entries[conn] = entry, now

    def alive(self, now: float) -> list[ProxyEntry]:
        """The proxies that have polled within `SILENT_S`, each once, and at most `PROXIES_MAX`. Those that name ports for brokers come
        first."""
        alive = {(one.host, one.port): one for one, heard_at in self._entries.values() if now < heard_at + SILENT_S}
        return sorted(alive.values(), key=lambda one: not one.steps)[:PROXIES_MAX]

    def forget(self, conn: Hashable) -> None:
        self._entries.pop(conn, None)
