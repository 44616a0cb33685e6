"""`OwnHost`: the name of the proxy's machine, and whether a client has dialled that.

A connection shows only an IP address. If it is the machine's own, the routes of `proxyOnEachMachine` have the name, which the certificate
has too. Any other one, such as a floating address or loopback, was the client's choice, and routes keep it.
"""

from __future__ import annotations

import trio

from trmq.config import BrokerConfig
from trmq.config.fields import is_loopback
from trmq.host import Host
from trmq.remoting import Connection
from trmq.remoting.lookup import LOOK_AGAIN_S, fixed_ip, ips_of

EVERYWHERE = ("0.0.0.0", "::")
ON_EVERY_MACHINE = frozenset({"127.0.0.1", "::1"})


class OwnHost:
    """The `name` under which routes name this proxy, and the `ips` that count as this machine's own.

    The name is brokerIP1, unless `look_up` finds that this belongs to another machine.
    """

    def __init__(self, host: Host, config: BrokerConfig) -> None:
        config = config.resolved(host.name, host.local_ip())
        self._host = host
        self._is_on_machine = config.proxy_on_each_machine
        self._bound = config.bind_address
        self._announced = config.broker_ip1.strip("[]")
        self.name = self._announced
        self._of_name: frozenset[str] = frozenset()
        """The addresses from the last successful `look_up`."""
        self._in_cluster: set[str] = set()
        """The addresses from which this proxy has reached name servers on other machines."""

    @property
    def ips(self) -> frozenset[str]:
        return self._of_name | self._in_cluster

    def note_name_server(self, conn: Connection) -> None:
        """With proxyOnEachMachine, count the local address of a connection to another machine's name server as this machine's own.

        With two interfaces, the cluster may use an address to which neither the own name nor the default route leads.
        """
        if self._is_on_machine and conn.local[0] != conn.peer[0] and not is_loopback(conn.local[0]):
            self._in_cluster.add(conn.local[0])

    @property
    def is_unique(self) -> bool:
        """Whether the name tells this machine from others."""
        return bool(self.ips - ON_EVERY_MACHINE)

    async def look_up(self) -> None:
        """Resolve the machine's name, and update `name` and `ips`. A failed lookup changes nothing."""
        name = self._announced
        ips = frozenset(await ips_of(self._host, self._announced))
        if self._bound not in EVERYWHERE:
            bound = frozenset(await ips_of(self._host, self._bound))
            if ips and ips.isdisjoint(bound):  # brokerIP1 comes from the file of a broker on another machine
                name = self._bound
                ips = bound
        elif ips and self._is_on_machine and not is_loopback(local_ip := self._host.local_ip()):
            ips |= {local_ip}  # the name may lead to an outer address of NAT, or here to Debian's 127.0.1.1
        if ips:
            self.name = name
            self._of_name = ips

    async def keep_looking_up(self) -> None:
        """Repeat `look_up` until cancelled. Returns at once if brokerIP1 needs no lookup.

        When a machine was replaced, its name may still have led to the former one at the start.
        """
        while fixed_ip(self._announced) is None:
            await trio.sleep(LOOK_AGAIN_S)
            await self.look_up()
