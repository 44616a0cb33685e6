"""`ProxiedHost`: a host whose ports for clients take the PROXY protocol from trusted addresses. It lies below the TLS layer.

The header is read in the connection's first read, like a TLS handshake. So `accept` never waits for it, and the limits of the port apply.
Only the streams of trusted peers are wrapped. A header from another peer reaches the code above, which refuses it as `NOT_TRUSTED`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Any, TypeAlias

import trio

from trmq.host import Address, Buffer, Host, close_and_take, layers_of
from trmq.wire.proxy_protocol import BadHeader, parse_header

from .refusals import Refusals

Networks: TypeAlias = Sequence[IPv4Network | IPv6Network]
CLIENT_PORT_KEYS = frozenset({"listenPort", "adminListenPort", "grpcServerPort", "remotingListenPort"})
"""The ports for replication and for elections are missing on purpose: an address that a header names must not open them."""
HEADER_S = 10.0
"""A header must be complete this long after its first byte."""
READ_BYTES = 2048


def is_trusted(ip: str, trusted: Networks) -> bool:
    peer = ip_address(ip)
    return any(peer in network for network in trusted)


async def read_proxy_header(host: Host, stream: trio.abc.Stream, trusted: Networks) -> tuple[Address, Address, bytes]:
    """Read the PROXY protocol header of a new connection. `host` must have no layers.

    Returns the client's address, the address that it dialled, and the bytes that were read beyond the header. Without a header, the
    addresses are those of the socket.

    An untrusted peer is not read. A trusted one may leave the header out, so this waits for its first byte, and the caller limits that
    time. Raises `BadHeader`, `OSError` and the errors of `receive_some`.
    """
    local, peer = host.ends(stream)
    if not is_trusted(peer[0], trusted):
        return peer, local, b""
    data = bytes(await stream.receive_some(READ_BYTES))
    # The peer has closed without sending a byte, as a check of the port does.
    if not data:
        return peer, local, b""
    with trio.move_on_after(HEADER_S):
        while (header := parse_header(data)) is None:
            if not (more := await stream.receive_some(READ_BYTES)):
                raise BadHeader("the connection ends inside the header")
            data += more
        client, dialled = header.ends or (peer, local)
        return client, dialled, data[header.size :]
    raise BadHeader(f"the header was not complete after {HEADER_S:g} s")


def when_proxied(stream: trio.abc.Stream, tell: Callable[[Address, Address], None]) -> None:
    """Have `tell(local, peer)` called if a header gives an accepted stream other addresses. That happens before the first read returns."""
    for layer in layers_of(stream):
        if type(layer) is Proxied:
            layer.tell = tell
            return


class Proxied(trio.abc.Stream):
    """A connection from a trusted address. Its first read takes the PROXY protocol header, if there is one."""

    def __init__(self, host: ProxiedHost, below: trio.abc.Stream, ends: tuple[Address, Address]) -> None:
        self.below = below
        self.ends = ends
        """(local, peer): those of the socket, until a header names others."""
        self.tell: Callable[[Address, Address], None] | None = None
        self._host = host
        self._beyond: bytes | None = None
        """The bytes that were read with the header, and not returned yet. None until the header is read."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if self._beyond is None:
            self._beyond = await self._take_header()
        elif self._beyond:
            await trio.lowlevel.checkpoint()
        if self._beyond:
            size = max_bytes or len(self._beyond)
            data = self._beyond[:size]
            self._beyond = self._beyond[size:]
            return data
        self.receive_some = self.below.receive_some  # type: ignore[method-assign]  # later reads skip this class
        return await self.below.receive_some(max_bytes)

    async def _take_header(self) -> bytes:
        """Read the header, take its addresses as `ends`, and return the bytes behind it. Raises `trio.BrokenResourceError`."""
        # `tell` refers to the connection, which refers to this stream. Keeping it would keep a reference cycle.
        tell = self.tell
        self.tell = None
        try:
            client, dialled, beyond = await read_proxy_header(self._host.below, self.below, self._host.trusted)
        except BadHeader as error:
            (_, port), (ip, _) = self.ends
            self._host.refusals.add(ip, port, f"its PROXY protocol header cannot be read ({error}): check the load balancer's settings")
            raise trio.BrokenResourceError(str(error)) from None
        except OSError as error:
            raise trio.BrokenResourceError(str(error)) from None
        if (dialled, client) != self.ends:
            self.ends = dialled, client
            if tell is not None:
                tell(dialled, client)
        return beyond

    async def send_all(self, data: Buffer) -> None:
        await self.below.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self.below.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        self.tell = None
        await self.below.aclose()


class Listener(trio.abc.Listener[trio.abc.Stream]):
    """A port for clients. It wraps the connections of trusted peers in `Proxied`."""

    def __init__(self, host: ProxiedHost, below: trio.abc.Listener[trio.abc.Stream]) -> None:
        self.below = below
        self._host = host

    async def accept(self) -> trio.abc.Stream:
        return self._wrap(await self.below.accept())

    def close_and_take(self) -> list[trio.abc.Stream]:
        return [self._wrap(stream) for stream in close_and_take(self.below)]

    def _wrap(self, stream: trio.abc.Stream) -> trio.abc.Stream:
        try:
            local, peer = self._host.below.ends(stream)
        except OSError:  # the peer has already disconnected, which the server notices itself
            return stream
        return Proxied(self._host, stream, (local, peer)) if is_trusted(peer[0], self._host.trusted) else stream

    async def aclose(self) -> None:
        await self.below.aclose()


class ProxiedHost:
    """Wraps the host `below`, so that its ports for clients take the PROXY protocol from the `trusted` networks.

    `ends` then gives the addresses from the header. All other attributes are those of `below`.
    """

    def __init__(self, below: Host, trusted: Networks) -> None:
        self.below = below
        self.trusted = trusted
        self.refusals = Refusals()
        self.wall_ms = below.wall_ms  # each message asks, and `__getattr__` is slow

    def __getattr__(self, name: str) -> Any:
        return getattr(self.below, name)

    async def listen(self, address: Address, *, key: str = "listenPort") -> Sequence[trio.abc.Listener[trio.abc.Stream]]:
        listeners = await self.below.listen(address, key=key)
        return [Listener(self, listener) for listener in listeners] if key in CLIENT_PORT_KEYS else listeners

    def bound(self, listener: trio.abc.Listener[trio.abc.Stream]) -> Address:
        return self.below.bound(listener.below if type(listener) is Listener else listener)

    def ends(self, stream: trio.abc.Stream) -> tuple[Address, Address]:
        return stream.ends if type(stream) is Proxied else self.below.ends(stream)

    def send_now(self, stream: trio.abc.Stream, data: Buffer) -> int:
        return self.below.send_now(stream.below if type(stream) is Proxied else stream, data)

    def reset(self, stream: trio.abc.Stream) -> None:
        self.below.reset(stream.below if type(stream) is Proxied else stream)
