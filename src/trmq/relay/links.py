"""Joins a client's connection to a broker. No frame is decoded, so TLS and signatures pass unchanged.

Each link ends with a reset of both connections. So the client fails its open requests at once (but see `java_ending`), and a former master
does not get a link's last bytes when a partition heals.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import attrs
import trio

from trmq.config import BrokerConfig
from trmq.errors import ConfigError
from trmq.host import Address, Host
from trmq.remoting import Budget, parse_address
from trmq.remoting.server import Admission
from trmq.tls import read_proxy_header
from trmq.wire.proxy_protocol import BadHeader, Header, encode_header, parse_header

from .copying import copy_both_ways
from .directory import ELECTION_S, Patience
from .java_ending import EMPTY_FRAME, FrameEnds, is_java

log = logging.getLogger("trmq.relay")

DIAL_AGAIN_S = 0.25
LAST_ANSWERS_S = 0.1
"""A master that has handed over passes the waiting sends on to its successor. Without their answers the clients would send them twice."""
DOUBT_S = 0.25
"""A master that is reached again after it was lost may be a slave by now. New connections wait this long for the name servers to tell of
it. Otherwise that slave's refusals would use up all tries of a send."""
CLIENT_CLOSES_S, CLIENT_HAS_ENDED_S = 0.5, 0.001
WARN_EVERY_S = 60.0
FIRST_READ_BYTES = 4096


@attrs.define(eq=False)
class Destination:
    """The broker that a port leads to. `address` is "" while none is known."""

    group: str
    broker_id: int
    port: int
    address: str = ""
    patience: Patience = Patience.NONE
    doubted_until: float = -math.inf
    was_lost: bool = False
    """The master has ended a link, or a dial has failed."""
    _dialling: dict[trio.CancelScope, None] = attrs.Factory(dict)
    _joined: dict[trio.CancelScope, None] = attrs.Factory(dict)

    def lead_to(self, address: str, patience: Patience) -> None:
        if (address, patience) == (self.address, self.patience):
            return
        moved = address != self.address
        self.address, self.patience = address, patience
        self.doubted_until, self.was_lost = -math.inf, False
        for scope in self._dialling:
            scope.cancel()
        if moved:
            for scope in self._joined:
                scope.deadline = min(scope.deadline, trio.current_time() + LAST_ANSWERS_S)
            log.info("port %d leads to %s, broker %d of %s", self.port, address or "nobody", self.broker_id, self.group)

    @contextmanager
    def until_changed(self, *, joined: bool) -> Iterator[None]:
        """Any change cancels a wait or a dial. Only another address ends a joined link: a master that hands over still serves it."""
        scopes = self._joined if joined else self._dialling
        with trio.CancelScope() as scope:
            scopes[scope] = None
            try:
                yield
            finally:
                del scopes[scope]


@attrs.define(eq=False)
class Link:
    """A client's connection, as `Budget` counts it. A second one stands for the connection to the broker."""

    stream: trio.abc.Stream
    local: Address
    peer: Address
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)

    def close_soon(self, reason: str) -> None:
        self.scope.cancel()


class Links:
    """`host` has no TLS. `failed(group, address)` is told of each dial that fails. `hurry(seconds)` asks for quick polls."""

    def __init__(
        self,
        host: Host,
        config: BrokerConfig,
        budget: Budget[Link],
        port: int,
        failed: Callable[[str, str], None],
        hurry: Callable[[float], None],
    ) -> None:
        self._host, self._config, self._budget, self._failed, self._hurry = host, config, budget, failed, hurry
        self._clients, self._to_brokers = Admission(host, budget, port), Admission(host, budget, port)  # each logs a full budget once
        self._warned_at: dict[tuple[int, str], float] = {}

    async def serve(self, destination: Destination, below: int, stream: trio.abc.Stream) -> None:
        """Serve one connection to its end. It leads to the port that is `below` under the broker's main port."""
        try:
            with self._counted(self._clients, stream) as link, suppress(trio.BrokenResourceError, trio.ClosedResourceError, OSError):
                if link is not None:
                    with link.scope:
                        await self._serve(destination, below, link)
        finally:
            self._host.reset(stream)

    @contextmanager
    def _counted(self, admission: Admission, stream: trio.abc.Stream) -> Iterator[Link | None]:
        """None at the limit of connections."""
        link = admission.admit(stream, Link)
        try:
            yield link
        finally:
            if link is not None:
                self._budget.leave(link)

    async def _serve(self, destination: Destination, below: int, link: Link) -> None:
        first = b""
        with trio.move_on_after(self._config.server_channel_max_idle_time_seconds):
            try:
                first = await self._first_bytes(link)
            except BadHeader as error:
                self._warn(destination, "header", f"the PROXY protocol header from {link.peer[0]} is refused: {error}")
        if not first:  # a balancer's health check, for example, which need not bother a broker
            return
        self._budget.spoke(link)
        with self._counted(self._to_brokers, link.stream) as to_broker:
            if to_broker is not None:
                self._budget.spoke(to_broker)
                await self._join(destination, below, link, first)

    async def _join(self, destination: Destination, below: int, link: Link, first: bytes) -> None:
        answers = FrameEnds() if is_java(first) else None
        if (broker := await self._reach(destination, below)) is not None:
            try:
                self._host.ends(link.stream)  # fails if the client has reset the connection during the wait: it has given its bytes up
                address = destination.address
                with destination.until_changed(joined=True), suppress(trio.BrokenResourceError):
                    await broker.send_all((encode_header(link.peer, link.local) if self._config.send_proxy_protocol else b"") + first)
                    await copy_both_ways(link.stream, broker, answers)
                is_master = (destination.address, destination.patience) == (address, Patience.AFTER_FAILURE)
                if is_master and not await _has_ended(link.stream):
                    destination.was_lost = True
            finally:
                self._host.reset(broker)
        if answers is not None and answers.between_frames:
            with trio.move_on_after(CLIENT_CLOSES_S):
                await link.stream.send_all(EMPTY_FRAME)
                while await link.stream.receive_some():
                    pass

    async def _first_bytes(self, link: Link) -> bytes:
        """Take a balancer's header, and refuse any other: the brokers may trust this proxy, so a client could claim any address."""
        link.peer, link.local, first = await read_proxy_header(self._host, link.stream, self._config.proxy_protocol_trusted)
        first = first or bytes(await link.stream.receive_some(FIRST_READ_BYTES))
        if first and parse_header(first) != Header(0):
            raise BadHeader("list the balancer's address in this proxy's proxyProtocolTrustedAddresses, or switch the header off there")
        return first

    async def _reach(self, destination: Destination, below: int) -> trio.abc.Stream | None:
        """A connection to the destination's present address, or None."""
        deadline = trio.current_time() + ELECTION_S
        while True:
            with destination.until_changed(joined=False):
                if destination.patience is Patience.FOR_ELECTION:
                    await trio.sleep_forever()  # the directory limits this wait
                if (doubted_until := destination.doubted_until) > trio.current_time():
                    await trio.sleep_until(doubted_until)
                address = destination.address
                try:
                    stream = await self._dial(address, below)
                except (OSError, ConfigError) as error:
                    self._failed(destination.group, address)
                    destination.was_lost = destination.patience is Patience.AFTER_FAILURE
                    if destination.patience is Patience.NONE or trio.current_time() >= deadline:
                        self._warn(destination, "dial", f"{address or 'its broker'} of {destination.group} cannot be reached: {error}")
                        return None
                    await trio.sleep(DIAL_AGAIN_S)
                    continue
                if destination.was_lost:
                    self._doubt(destination)
                is_doubted_anew = destination.doubted_until > doubted_until and trio.current_time() < deadline
                if address == destination.address and not is_doubted_anew:
                    return stream
                self._host.reset(stream)

    def _doubt(self, destination: Destination) -> None:
        destination.doubted_until, destination.was_lost = trio.current_time() + DOUBT_S, False
        self._hurry(DOUBT_S)

    async def _dial(self, address: str, below: int) -> trio.abc.Stream:
        if not address:
            raise OSError("no name server lists one")
        ip, port = parse_address(address)
        with trio.move_on_after(ELECTION_S):
            return await self._host.connect((ip, port - below))
        raise OSError(f"no connection within {ELECTION_S:g} s")

    def _warn(self, destination: Destination, kind: str, cause: str) -> None:
        now, key = trio.current_time(), (destination.port, kind)
        if now >= self._warned_at.get(key, -math.inf) + WARN_EVERY_S:
            self._warned_at[key] = now
            log.warning("port %d closes a connection, because %s", destination.port, cause)


async def _has_ended(client: trio.abc.Stream) -> bool:
    """Whether the client has ended its link, and not the broker. This may drop a byte, so the link must be over."""
    with trio.move_on_after(CLIENT_HAS_ENDED_S):
        try:
            return not await client.receive_some(1)
        except trio.BrokenResourceError:
            return True
    return False
