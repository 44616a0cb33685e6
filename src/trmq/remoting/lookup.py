"""Looks up host names, for code that needs the IP addresses, or every server behind a name. A connection looks its name up by itself."""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Iterable

import trio

from trmq.host import Address, Host
from trmq.tls import expect_name

logger = logging.getLogger("trmq")

LOOKUP_S = 2.0
LOOK_AGAIN_S = 30.0


def fixed_ip(name: str) -> str | None:
    """The address of a host that needs no lookup: an IP address, with or without brackets, or `localhost`."""
    try:
        return "127.0.0.1" if name == "localhost" else str(ipaddress.ip_address(name.strip("[]")))
    except ValueError:
        return None


async def ips_of(host: Host, name: str) -> list[str]:
    """The IP addresses of a host, in a fixed order with IPv4 first. Empty if the lookup fails or is slow."""
    if (ip := fixed_ip(name)) is not None:
        return [ip]
    with trio.move_on_after(LOOKUP_S):
        try:
            return sorted(await host.resolve(name), key=lambda ip: (":" in ip, ip))
        except OSError as error:
            logger.debug("%s cannot be looked up: %s", name, error)
    return []


class ServerNames:
    """Replaces a host name by the servers behind it, as soon as it has several or has moved. TLS still expects the name.

    Until then the name stays, so that messages show it and a connection can try both IPv4 and IPv6. A failed lookup changes nothing.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._first: dict[str, str] = {}
        """The first IP address that each name had. Another result means that the name has moved, or has several servers."""
        self._ips: dict[str, list[str]] = {}
        """The latest IP addresses of the names that are replaced."""

    def servers(self, addresses: Iterable[Address]) -> list[Address]:
        """Return the servers behind `addresses`, by the last lookup and without duplicates. Tells TLS which name to expect at each."""
        found: dict[Address, None] = {}
        for name, port in addresses:
            for ip in self._ips.get(name, [name]):
                found[ip, port] = None
                if ip != name:
                    expect_name(self._host, (ip, port), name)
        return list(found)

    async def look_up(self, addresses: Iterable[Address]) -> None:
        """Look up all host names in `addresses` at the same time, for later calls of `servers`."""
        async with trio.open_nursery() as nursery:
            for name in dict.fromkeys(name for name, _ in addresses if fixed_ip(name) is None):
                nursery.start_soon(self._look_up, name)

    async def _look_up(self, name: str) -> None:
        found = await ips_of(self._host, name)
        ips = [ip for ip in found if ":" not in ip] or found  # a server with both kinds counts once
        if ips and (name in self._ips or ips != [self._first.setdefault(name, ips[0])]):
            self._ips[name] = ips


def has_names(addresses: Iterable[Address]) -> bool:
    return any(fixed_ip(name) is None for name, _ in addresses)
