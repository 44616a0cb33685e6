"""`Origins`: the open connections by the name that a repeat's mark gives them (`wire.repeat`).

A proxy may repeat a send on a new connection while the broker has yet to handle it on the broken one. So the connections that a repeat
names are *overtaken*: their sends count as forwarded ones, which look for a repeat's record first. They are not closed, because any
producer can write a mark, and another client may have that address by now.

Upholds P-PXY-6.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile

from trmq.remoting import Connection

OVERTAKEN_S = 60.0
"""A connection that lives this long was not the broken one, and gets its fast paths back."""


class Origins:
    def __init__(self) -> None:
        self._open: dict[str, list[Connection]] = {}
        """The oldest first. With the PROXY protocol, all connections of a link have its client's address."""
        self.overtaken: dict[Connection, float] = {}
        """Each with the time at which that ends."""

    def opened(self, conn: Connection) -> None:
        self._open.setdefault(conn.born_host.hex(), []).append(conn)

    def closed(self, conn: Connection) -> None:
        origin = conn.born_host.hex()
        if others := [one for one in self._open.pop(origin, ()) if one is not conn]:
            self._open[origin] = others
        self.overtaken.pop(conn, None)

    def overtake(self, origins: Iterable[str], by: Connection, now: float) -> list[Connection]:
        """Returns the open connections that have these names."""
        found = [conn for origin in origins for conn in takewhile(lambda one: one is not by, self._open.get(origin, ()))]
        self.overtaken.update(dict.fromkeys(found, now + OVERTAKEN_S))
        return found

    def expire(self, conn: Connection, now: float) -> None:
        if now > self.overtaken[conn]:
            del self.overtaken[conn]
