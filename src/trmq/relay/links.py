"""`Links`: serves the clients' connections at the ports that the proxy has for brokers.

Each connection becomes a `KeptLink`, which outlives a change of the broker. The exception is TLS that *passes through*: it ends at the
broker, so the proxy cannot read the frames. The proxy only copies those bytes, and the link ends with its broker.

A link ends with a reset. After an orderly close, Java would let its open requests run into their timeout.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import attrs
import trio

from trmq.config import BrokerConfig
from trmq.errors import ConfigError
from trmq.host import Address, Host
from trmq.remoting import Budget
from trmq.remoting.server import Admission
from trmq.runtime.signals import Signal, paced
from trmq.tls import read_proxy_header, without_tls
from trmq.tls.accepting import HANDSHAKE_RECORD
from trmq.tls.layer import TlsHost
from trmq.wire.proxy_protocol import BadHeader, Header, encode_header, parse_header

from .copying import copy_both_ways
from .destination import Destination, Dialler, log
from .kept_link import NUDGE_S, KeptLink
from .room import Rooms
from .stand_ins import StandIns

FIRST_READ_BYTES = 4096
LOOK_S = 5.0
"""The pause between two calls of `KeptLink.look` for each link."""


@attrs.define(eq=False)
class Link:
    """A client's connection, as `Budget` counts it. A second one stands for the connection to the broker."""

    stream: trio.abc.Stream
    local: Address
    peer: Address
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)

    def close_soon(self, reason: str) -> None:
        self.scope.cancel()


def check_tls(config: BrokerConfig) -> None:
    """Check the settings for TLS that ends at the proxy.

    Raises `ConfigError` if the proxy has no certificate, or would lend its own to unchecked clients without the operator's choice. Warns if
    the requests go on in plain text.
    """
    if not config.remoting_tls_ends_at_proxy:
        return
    if not config.accepts_tls:
        raise ConfigError("remotingTlsEndsAtProxy needs a certificate for the clients: set tls.server.certPath and tls.server.keyPath")
    if not config.dials_tls:
        log.warning("TLS ends at this proxy, and the requests go on to the brokers in plain text: set tls.enable=true to encrypt them")
    elif config.tls_client_cert_path and config.tls_client_auth == "none":
        problem = "with remotingTlsEndsAtProxy, clients without a certificate would reach the brokers with this proxy's certificate"
        raise ConfigError(f"{problem}: set tls.server.need.client.auth=require to refuse such clients, or to optional to allow them")


class Links:
    """All links of one proxy, with their limits of connections and memory. `run` must be running.

    * `host` has the server's layers, such as TLS, but the streams of `serve` have none.
    * `refused(group, address)` is told of a broker that says that it is not the master.
    * `check_master(group, address)` replaces `refused` for a link whose answers the proxy cannot read: it asks that broker.
    * `redirect` gives the address to dial for a broker's address in the routes.
    * `is_off_route(dialled, destination)` says whether the routes now lead there through another proxy.
    """

    def __init__(
        self,
        host: Host,
        config: BrokerConfig,
        budget: Budget[Link],
        port: int,
        dialler: Dialler,
        refused: Callable[[str, str], None],
        check_master: Callable[[str, str], Awaitable[None]],
        stand_ins: StandIns,
        is_off_route: Callable[[Address, Destination], bool],
        redirect: Callable[[Address], Address],
    ) -> None:
        self._redirect = redirect
        self._refused = refused
        self._check_master = check_master
        self._stand_ins = stand_ins
        self._is_off_route = is_off_route
        self._layered = host
        self._config = config
        self._budget = budget
        self._dialler = dialler
        self._tls = host if config.remoting_tls_ends_at_proxy and isinstance(host, TlsHost) else None
        """The host with TLS, if the clients' TLS ends at this proxy. Otherwise None."""
        # Only a proxy beside its application dials with TLS for a client that has none. At any other proxy, that would let all clients
        # without TLS into a broker that enforces TLS.
        self._lent_tls = host if config.proxy_beside_application and isinstance(host, TlsHost) else None
        self.dialled_ips = Counter[str]()
        """The number of open links, by the proxy's address that their clients have dialled."""
        self._host = host = without_tls(host)
        # Both count in the same budget. Each logs once that it is full.
        self._clients = Admission(host, budget, port)
        self._to_brokers = Admission(host, budget, port)
        self._has_space = Signal()
        self.rooms = Rooms(config.buffer_bytes_max, self._has_space.set)
        self._kept: dict[KeptLink, None] = {}
        self._is_draining = False

    async def run(self) -> None:
        """Run the background tasks of all links, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wake_readers)
            nursery.start_soon(self._visit, LOOK_S, KeptLink.look)
            nursery.start_soon(self._visit, NUDGE_S, KeptLink.nudge)

    async def _visit(self, every_s: float, visit: Callable[[KeptLink, float], None]) -> None:
        """Call `visit` for each kept link, again and again, with a pause of `every_s`."""
        while True:
            await trio.sleep(every_s)
            async for link in paced(list(self._kept)):
                # `paced` lets other tasks run, so the link may have ended meanwhile.
                if link in self._kept:
                    visit(link, trio.current_time())

    async def _wake_readers(self) -> None:
        """Resume the links that have stopped reading for lack of memory, when some is free.

        Each pass of the event loop resumes only one reader of requests and one of answers, because a reader may take all the space.
        """
        while True:
            await self._has_space.wait()
            for room in self.rooms.answers, self.rooms.requests:
                if (intake := room.next_reader()) is not None:
                    intake.resume()
                    self._has_space.set()

    def drain(self) -> None:
        """Make each kept link end when its open requests are answered, also one that begins later."""
        self._is_draining = True
        for link in self._kept:
            link.drain()

    async def serve(self, destination: Destination, below: int, stream: trio.abc.Stream) -> None:
        """Serve one client's connection to its end, and then reset it.

        `below` is subtracted from the broker's main port: it is 0 for that port, and 2 for the VIP port.
        """
        try:
            with self._counted(self._clients, stream) as link, suppress(trio.BrokenResourceError, trio.ClosedResourceError, OSError):
                if link is not None:
                    with link.scope:
                        await self._serve(destination, below, link)
        except Exception:
            log.exception("port %d closes a connection after an error of the proxy", destination.port)
        finally:
            self._host.reset(stream)

    @contextmanager
    def _counted(self, admission: Admission, stream: trio.abc.Stream) -> Iterator[Link | None]:
        """Count a connection in the budget during the block. Yields None at the limit of connections."""
        link = admission.admit(stream, Link)
        try:
            yield link
        finally:
            if link is not None:
                self._budget.leave(link)

    async def _serve(self, destination: Destination, below: int, link: Link) -> None:
        """Wait for the client's first bytes. Then count a second connection, for the broker, and relay until the link ends.

        At the limit of connections, a new client replaces this one until a broker has served it. So peers without a user take no place.
        """
        first = b""
        with trio.move_on_after(self._config.server_channel_max_idle_time_seconds):
            try:
                first = await self._first_bytes(link)
            except BadHeader as error:
                destination.warn("header", f"the PROXY protocol header from {link.peer[0]} is refused: {error}")
        if not first:  # a balancer's health check, for example, which need not bother a broker
            return
        self._budget.spoke(link)  # its own connection to the broker must not replace it
        with self._counted(self._to_brokers, link.stream) as to_broker:
            if to_broker is not None:
                self._budget.spoke(to_broker)
                self._budget.let_be_replaced(link)
                self.dialled_ips[ip := link.local[0]] += 1
                try:
                    await self._join(destination, below, link, first)
                finally:
                    self.dialled_ips -= Counter([ip])

    async def _join(self, destination: Destination, below: int, link: Link, first: bytes) -> None:
        """Join the client to its broker: copy the bytes if its TLS passes through, and otherwise run a `KeptLink`."""
        secured = None
        if self._tls is not None and self._tls.acceptor is not None:
            secured = await self._tls.acceptor.open(link.stream, first, ())
        passes_through = secured is None and first[0] == HANDSHAKE_RECORD
        # The TLS with which the proxy itself dials the broker, or None.
        onwards = None if passes_through else self._lent_tls if secured is None else self._tls
        reach = partial(self._dialler.reach, destination, partial(self._connect, link, below, onwards))
        keep_place = partial(self._budget.spoke, link)
        if passes_through:
            keep_place()  # the proxy cannot see whether the broker serves this client
            if (broker := await reach()) is not None:
                await self._pass_through(destination, link, broker, first)
            return
        client = secured or link.stream
        is_off_route = partial(self._is_off_route, link.local, destination)
        kept = KeptLink(
            self._layered, self._config, self.rooms, destination, client, link.peer, reach, self._refused, is_off_route, keep_place
        )
        self._kept[kept] = None
        if self._is_draining:
            kept.drain()
        try:
            # If TLS ends here, its handshake has consumed `first`.
            if problem := await kept.run(b"" if secured else first):
                destination.warn("frame", f"{problem} (the client is at {link.peer[0]})")
        finally:
            del self._kept[kept]

    async def _pass_through(self, destination: Destination, link: Link, broker: trio.abc.Stream, first: bytes) -> None:
        """Copy the bytes between the client and one broker, until a side closes or the destination moves."""
        try:
            self._host.ends(link.stream)  # fails if the client has reset the connection during the wait
            address = destination.address
            with destination.while_copying():
                # The master's port leads to a slave. Apache's slave must get no pops, and the proxy cannot see them inside TLS.
                if destination.is_stand_in and not await self._stand_ins.takes_pops(address):
                    destination.warn(
                        "pops",
                        f"it leads to the slave {address}, which may skip messages if it serves pops, "
                        "and TLS hides the client's pops from the proxy: set remotingTlsEndsAtProxy",
                    )
                    return
                await self._check_master(destination.group, address)
                await broker.send_all(first)
                if await copy_both_ways(self._host, link.stream, broker, self.rooms.answers):
                    destination.lost(address)
        finally:
            self._host.reset(broker)

    async def _connect(self, link: Link, below: int, tls: TlsHost | None, address: Address) -> trio.abc.Stream:
        """Connect to the broker whose main port is at `address`. Send the PROXY protocol header if configured, and then begin `tls`."""
        address = self._redirect(address)
        stream = await self._host.connect((address[0], address[1] - below))
        try:
            if self._config.send_proxy_protocol:
                await stream.send_all(encode_header(link.peer, link.local))
        except BaseException as error:
            self._host.reset(stream)
            # `Dialler` takes an `OSError` for a failed dial.
            if isinstance(error, trio.BrokenResourceError):
                raise OSError(str(error)) from None
            raise
        return stream if tls is None else await tls.secure(stream, address)

    async def _first_bytes(self, link: Link) -> bytes:
        """Read the client's first bytes. A trusted balancer's PROXY protocol header before them sets the addresses of `link`.

        Raises `BadHeader` for any other such header. The brokers may trust this proxy, so a client could claim any address with it.
        """
        link.peer, link.local, first = await read_proxy_header(self._host, link.stream, self._config.proxy_protocol_trusted)
        first = first or bytes(await link.stream.receive_some(FIRST_READ_BYTES))
        if first and parse_header(first) != Header(0):
            raise BadHeader(
                "this proxy does not expect the header: list the balancer's address in this proxy's proxyProtocolTrustedAddresses, "
                "or switch the header off at the load balancer"
            )
        return first
