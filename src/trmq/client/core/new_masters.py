"""`NewMasters`: follows the notices of trmq's name servers, so that a client finds a new master without waiting for its next poll.

Each route request asks for the notices. The client also asks the name servers that it does not use at present, because the one in use may
die together with the master. Apache's name servers send no notices: there the pauses of `RouteTable` apply.

A replaced master may be silent. So its connection is reset, which ends the sends and pulls that wait there. Upholds P-ONCE-5.
"""

from __future__ import annotations

import msgspec
import trio

from trmq.host import Address
from trmq.remoting import Connection, Dialled, RemotingClient
from trmq.runtime.signals import Signal
from trmq.wire.command import Command

from .broker_health import BrokerHealth
from .broker_session import BrokerSession
from .calls import SOON
from .name_servers import NameServers
from .parallel import ask_each
from .route_table import POLL_NAME_SERVER, RouteTable

LAST_ANSWERS_S = 0.1
"""A master that has handed over gets this time to refuse the sends that are under way. A reset would leave their outcome unknown."""
ASK_AGAIN_S = 0.5
"""The pause before a name server is asked again for its notices.

It is shorter than the election after a master's silence. So a name server that has just returned tells of that election.
"""


class NewMasters:
    """Refreshes one client's routes after a notice, and closes its connection to the replaced master. Its tasks run in `nursery`."""

    def __init__(
        self, remoting: RemotingClient, names: NameServers, table: RouteTable, health: BrokerHealth, nursery: trio.Nursery
    ) -> None:
        self._remoting = remoting
        self._names = names
        self._table = table
        self._health = health
        self._nursery = nursery
        self._following: set[tuple[Address, str, str]] = set()
        """(name server, broker group, new master) for each notice whose routes are being refreshed."""
        self._unasked: set[Address] = set()
        """The name servers that must be asked for their notices again."""
        self._has_lost = Signal()
        self.first_route = Signal()
        names.on_generation = self._switched

    def notified(self, conn: Connection, command: Command) -> None:
        """Handle TRMQ_NEW_MASTERS, whose body maps broker groups to their new masters. Only this client's name servers may send it."""
        source = conn.states[Dialled].address
        if source not in self._names.addresses or self._table.closed:
            return
        for name, address in msgspec.json.decode(command.body, type=dict[str, str]).items():
            self._health.probe_now(address)  # a promoted slave has just closed its connections
            if self._table.topics_of(name) and (source, name, address) not in self._following:
                self._following.add((source, name, address))
                self._nursery.start_soon(self._follow, source, name, address)

    async def _follow(self, source: Address, name: str, address: str) -> None:
        """Refresh the routes that lack the new master `address` of broker group `name`, and drop the former master.

        The name server `source` is asked first, because it has sent the notice and so knows the new master.
        """
        table = self._table
        if stale := [topic for topic in table.topics_of(name) if table.routes[topic].address(name) != address]:
            self._names.prefer(source)
            await ask_each(stale, table.refresh)
        self._following.remove((source, name, address))
        await self._drop_former(name)

    def _switched(self, name: str) -> None:
        """A name server tells of a forced switch of this broker group: fence its former brokers, and refresh its routes."""
        if self._table.closed:
            return
        self._table.fence(name)
        if self._table.topics_of(name):
            self._nursery.start_soon(self._follow_switch, name)

    async def _follow_switch(self, name: str) -> None:
        await ask_each(self._table.topics_of(name), self._table.refresh)
        await self._drop_former(name)

    async def _drop_former(self, name: str) -> None:
        """Reset the connection to the group's replaced master. If a route still names its address, do that only if it is silent."""
        table = self._table
        if (former := table.replaced.pop(name, None)) is None:
            return
        if table.knows(former):
            await self._drop_if_silent(former)
            return
        if (conn := self._remoting.connected(former)) is not None and conn.state_of(BrokerSession).hands_over:
            conn.state_of(BrokerSession).hands_over = False
            await trio.sleep(LAST_ANSWERS_S)
        if not table.knows(former):
            self._remoting.abandon(former)

    async def _drop_if_silent(self, former: str) -> None:
        """Probe the former master, and reset its connection if nothing arrives there.

        A new machine may have registered as a slave under the dead master's name, while our connection still leads to the old one.
        """
        if (conn := self._remoting.connected(former)) is not None:
            heard = conn.heard
            self._health.suspect(former)
            await trio.sleep(SOON)
            if conn.heard == heard and self._remoting.connected(former) is conn:
                self._remoting.abandon(former)

    def disconnected(self, server: Address) -> None:
        """Note that this name server must be asked again, because its notices end with the connection.

        Otherwise no name server would send any after a rolling restart.
        """
        self._unasked.add(server)
        self._has_lost.set()

    async def run(self) -> None:
        """Keep asking all name servers for their notices, until cancelled."""
        if self._names.may_be_several:
            await self.first_route.wait()
            while True:
                self._unasked.update(self._names.addresses)
                await self._ask_until(trio.current_time() + POLL_NAME_SERVER)

    async def _ask_until(self, deadline: float) -> None:
        """Ask the name servers in `_unasked` for their notices. Until `deadline`, repeat that for each that fails or disconnects."""
        while trio.current_time() < deadline:
            servers = [one for one in self._names.addresses if one in self._unasked]
            self._unasked.clear()
            if len(self._names.addresses) > 1:
                self._unasked.update(await self._names.ask_for_notices(servers))
            with trio.move_on_at(deadline):
                if not self._unasked:
                    await self._has_lost.wait()
                await trio.sleep(ASK_AGAIN_S)
