"""`Peers`: the other proxies of the cluster, and the one through which a route leads to each broker. No Trio.

An official client keeps a route for 30 s, and so depends on each machine that it names. With `proxyOnEachMachine`, a route names the proxy
on each broker's own machine. The loss of a machine then takes the same addresses from a client as without a proxy. All proxies choose
alike, because Go's client asks them in turn.

Upholds P-PXY-15, P-PXY-16.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq.config.fields import is_loopback
from trmq.host import Address, address_text
from trmq.wire.bodies.route import ProxyEntry


class Peers:
    """This proxy's own entry, and the proxies that each name server has last reported."""

    def __init__(self) -> None:
        self.own: ProxyEntry | None = None
        """This proxy's entry. None if it has no address for other proxies' clients."""
        self.is_leaving = False
        self._reports: dict[Address, list[ProxyEntry]] = {}

    @property
    def announced(self) -> ProxyEntry | None:
        """The entry that the name servers and the routes get. None also while this proxy is leaving."""
        return None if self.is_leaving else self.own

    def report(self, server: Address, proxies: list[ProxyEntry]) -> None:
        self._reports[server] = proxies

    def server_lost(self, server: Address) -> None:
        self._reports.pop(server, None)

    def others(self) -> list[ProxyEntry]:
        """The other proxies that may share clients with this one.

        A name server that has just started knows none, so the report of one name server is enough. Proxies on loopback share clients only
        with each other.
        """
        if (own := self.own) is None:
            return []
        listed = {(one.host, one.port): one for report in self._reports.values() for one in report}
        listed.pop((own.host, own.port), None)
        return [one for one in listed.values() if is_loopback(one.host) == is_loopback(own.host)]

    def candidates(self) -> list[ProxyEntry]:
        """The proxies that routes may name, for `route_addresses`. They have the same order at each proxy."""
        return sorted(filter(None, (*self.others(), self.announced)), key=lambda one: (one.host, one.port))


def route_addresses(
    proxies: list[ProxyEntry], group: str, brokers: Mapping[int, str], steps: Mapping[int, int], asked: str = ""
) -> dict[int, str]:
    """Choose a proxy for each broker of `group`. Returns the address of the broker's port at that proxy, by broker id.

    `brokers` has the brokers' own addresses, the master first. `steps` has the distance of each broker's port from a proxy's `port`.

    The first choice is the proxy on the broker's machine, then that of another member of its group, then any. A broker is left out if no
    proxy has its port.

    If that choice is crowded, its clients spread out: each gets the host that it has `asked`, or else one with room.
    """
    machines = {id: address.rpartition(":")[0].strip("[]") for id, address in brokers.items()}
    addresses = {}
    for id, step in steps.items():
        with_port = {one.host: one for one in proxies if step in one.steps.get(group, ())}
        if nearest := [with_port[host] for host in (machines.get(id, ""), *machines.values(), *with_port) if host in with_port]:
            if asked and nearest[0].is_crowded:
                nearest.sort(key=lambda one: (one.is_crowded, one.host != asked))
            addresses[id] = address_text(nearest[0].host, nearest[0].port + step)
    return addresses
