"""`ProxiedBrokers`: reaches one certain broker through the proxy.

A port of the proxy stands for a role, so it may lead to another broker at any moment. A command about roles therefore names each broker by
its *own address*: the one that it has registered. The broker at a port must tell that address before it gets a request on the same
connection. The proxy never moves a connection of trmq's client to another broker.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import trio

from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, TrmqError
from trmq.host import Buffer
from trmq.remoting import Connection, RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.signature import ADMIN_PORT

from .calls import API_TIMEOUT, properties_of
from .name_servers import NameServers
from .roster import Roster

LOOK_AGAIN_S = 0.1
FROM_INSIDE = "run this in the brokers' network, with the addresses of the name servers"


class ProxiedBrokers:
    """The brokers that one client knows behind a proxy, by own address, with a checked connection to each that was used."""

    def __init__(self, remoting: RemotingClient, name_servers: NameServers) -> None:
        self._remoting = remoting
        self._name_servers = name_servers
        self.has_proxy = False
        """A proxy has answered in place of a name server."""
        self._connections: dict[str, Connection | None] = {}
        """By own address. Such an address is never dialled: outside the brokers' network, another broker may have it."""

    def __contains__(self, address: str) -> bool:
        return address in self._connections

    def learn(self, roster: Roster) -> Mapping[str, str]:
        """Note the brokers that a proxy lists in the roster. `ask` takes their own addresses from now on.

        Returns the own address for each address at a proxy. That is empty unless a proxy gives the routes.
        """
        if (own_addresses := roster.own_addresses()) is None:
            return {}
        self.has_proxy = True
        self._connections = dict.fromkeys(own_addresses.values()) | self._connections
        return own_addresses

    async def _look(self) -> Mapping[str, str]:
        return self.learn(await self._name_servers.roster(with_entries=False))

    async def own_address(self, address: str) -> str:
        """The own address of the broker that an operator means by `address` now. Raises `ConfigError` if a proxy knows none."""
        with suppress(TrmqError):  # a broker that is reached directly needs no name server
            if address not in self:
                listed = await self._look()
                address = address if address in self else listed.get(address, address)
        if self.has_proxy and address not in self:
            raise ConfigError(f"the proxy knows no broker at {address}: give an address that `trmq ha status` shows, or {FROM_INSIDE}")
        return address

    async def ask(self, address: str, code: int, fields: Mapping[str, str] | None, body: Buffer, timeout: float) -> Command:
        """As `call`, at the broker with this own address."""
        conn = self._connections[address]
        if conn is None or conn.reason:
            conn = self._connections[address] = await self._find(address)
        return _checked(await conn.request(code, fields or {}, bytes(body), timeout=timeout))

    async def _find(self, address: str) -> Connection:
        """Connect to the broker with this own address. A port follows the name servers with a delay, so this tries for a while."""
        cause = "no answer"
        with trio.move_on_after(API_TIMEOUT):
            while True:
                try:
                    return await self._connect(address)
                except ConnectionLost as error:
                    cause = str(error)
                await trio.sleep(LOOK_AGAIN_S)
        raise ConnectionLost(f"cannot reach {address} through the proxy: {cause}", definite=True)

    async def _connect(self, address: str) -> Connection:
        """Connect to the proxy's port for this broker, and check who answers. Raises `ConnectionLost` if another broker does."""
        port = next((shown for shown, own in (await self._look()).items() if own == address), None)
        if port is None:
            raise ConnectionLost("that broker is not registered at the name servers", definite=True)
        conn = await self._remoting.connection(port)
        config = properties_of(_checked(await conn.request(RequestCode.GET_BROKER_CONFIG, {}, timeout=API_TIMEOUT)))
        if (found := _own_address(config)) != address:
            raise ConnectionLost(f"the proxy's port {port} leads to {found}, which is another broker", definite=True)
        return conn


def _own_address(config: Mapping[str, str]) -> str:
    """The address that a broker with this configuration registers."""
    announced = config.get("announcedPort", "0")
    return f"{config.get('brokerIP1')}:{config.get('listenPort') if announced == '0' else announced}"


def _checked(answer: Command) -> Command:
    if answer.code == ResponseCode.SUCCESS:
        return answer
    if ADMIN_PORT in answer.ext:
        raise ConfigError(f"the broker accepts this request only at its adminListenPort, which the proxy does not forward: {FROM_INSIDE}")
    raise RemoteRefused(answer.code, answer.remark)
