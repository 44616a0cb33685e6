"""Tells trmq's clients at once that a broker group has a new master. Other clients find it with their next poll.

A client asks for the notices with a field in a route request, and gets them until its connection ends. A notice is only a hint: the client
then asks for its routes. So a lost notice costs time, and nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

import msgspec
import trio

from trmq.remoting import Connection
from trmq.runtime.signals import Signal, paced
from trmq.wire.codes import RequestCode

GROUPS_A_NOTICE = 100
GROUPS_MAX = 10_000
PAUSE_S = 0.05
"""After a notice, further changes are gathered for this long. A thousand brokers may start at once."""


class MasterNotices:
    """Gathers the changes of masters, and sends them to the `clients` that have asked. Nothing is sent unless `run` is running.

    A notice names the address that the routes name, which is the group's balancer if it has one.
    """

    def __init__(self, balancers: Mapping[str, str]) -> None:
        self._balancers = balancers
        self.clients: dict[Connection, None] = {}
        self._masters: dict[str, str] = {}
        """The changes that are not sent yet: broker name -> the latest address."""
        self._changed = Signal()

    def tell(self, broker_name: str, address: str) -> None:
        """Queue a notice of this group's new master. It is dropped if no client listens, or if `GROUPS_MAX` changes wait."""
        if self.clients and len(self._masters) < GROUPS_MAX:
            self._masters[broker_name] = self._balancers.get(broker_name, address)
            self._changed.set()

    async def run(self) -> None:
        """Send the queued notices to all clients, until cancelled."""
        while True:
            await self._changed.wait()
            while self._masters:
                body = msgspec.json.encode({name: self._masters.pop(name) for name in list(islice(self._masters, GROUPS_A_NOTICE))})
                async for conn in paced(list(self.clients)):
                    conn.oneway(RequestCode.TRMQ_NEW_MASTERS, None, body)
                await trio.sleep(PAUSE_S)
