"""`Origins`: the open connections by the name that a repeat's mark gives them (`wire.repeat`).

A proxy may repeat a send on a new connection while the first try still waits in the buffer of the broken one. Then the repeat is stored
first, and the first try must find its record. So the connections that a repeat names are *overtaken*: each of their sends looks for such a
record before it is stored. They are not closed, because any producer can write a mark, and another client may have that address by now.

Behind NAT, a proxy knows its connections by other names than the broker does. If it has returned to the same broker, its repeat then
overtakes all older connections from its IP address. trmq's client may return through another proxy, so it also names its client id.

Upholds P-PXY-6.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import takewhile

from trmq.remoting import Connection
from trmq.wire.repeat import RETURNED_AS, client_origin

OVERTAKEN_S = 60.0
"""A connection that lives this long was not the broken one, and gets its fast paths back."""
Producers = Iterable[tuple[Connection, str]]
"""The members of a send's producer group, with their client ids."""


class Origins:
    def __init__(self) -> None:
        self._open: dict[str, dict[Connection, None]] = {}
        """By origin and by IP address, the oldest first. With the PROXY protocol, all connections of a link have its client's address."""
        self._names: dict[Connection, tuple[str, str]] = {}
        self.overtaken: dict[Connection, float] = {}
        """Each with the time at which that ends."""

    def opened(self, conn: Connection) -> None:
        """Enter a connection under its two names: its origin, and its IP address."""
        self.closed(conn)  # a header of the PROXY protocol opens a connection again, with another address
        self._names[conn] = conn.born_host.hex(), _all_from(conn)
        for name in self._names[conn]:
            self._open.setdefault(name, {})[conn] = None

    def closed(self, conn: Connection) -> None:
        """Forget a connection, if it is known."""
        for name in self._names.pop(conn, ()):
            del self._open[name][conn]
            if not self._open[name]:
                del self._open[name]
        self.overtaken.pop(conn, None)

    def overtake(self, origins: Collection[str], by: Connection, now: float, producers: Producers = ()) -> list[Connection]:
        """Mark the open connections that may have these names as overtaken, and return them. `by` has brought the repeat."""
        is_behind_nat = any(one.startswith(RETURNED_AS) and one != RETURNED_AS + by.born_host.hex() for one in origins)
        names = [_all_from(by)] if is_behind_nat else filter(str.isalnum, origins)
        found = [conn for name in names for conn in takewhile(lambda one: one is not by, self._open.get(name, ()))]
        found += [conn for conn, id in producers if client_origin(id) in origins and conn is not by and conn in self._names]
        self.overtaken.update(dict.fromkeys(found, now + OVERTAKEN_S))
        return found

    def expire(self, conn: Connection, now: float) -> None:
        """Let an overtaken connection count as a normal one again, if its `OVERTAKEN_S` are over."""
        if now > self.overtaken[conn]:
            del self.overtaken[conn]


def _all_from(conn: Connection) -> str:
    """The name of all connections from this IP address. It is no origin, because those have only hex digits."""
    return f"{conn.peer[0]}:*"
