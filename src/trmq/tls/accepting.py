"""The server's side of TLS. The first byte of a connection says whether it uses TLS.

The handshake runs in the connection's first read. So the limits of its port apply to it, like those for the number of connections. More
limits keep handshakes from harming the connections that are open:

* A handshake has `HANDSHAKE_S` from its first byte.
* Its steps take turns, one in each turn of the event loop. Handshakes that have begun go first, so they finish also if many clients come.
* At most `HANDSHAKES_MAX` hold OpenSSL's memory. At the limit, the ip with the most handshakes loses its oldest one.

Source: ref:features#5.3; `NettyRemotingServer.TlsModeHandler`.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

import trio

from trmq.common.crowding import oldest_of_busiest_ip
from trmq.host import Buffer, Host, close_and_take
from trmq.wire.proxy_protocol import NOT_TRUSTED, begins_header

from .certificates import enforced
from .contexts import Contexts
from .refusals import Refusals
from .stream import HandshakeFailed, TlsStream

HANDSHAKE_RECORD = 0x16
"""The first byte of a TLS connection. No frame, offset or token begins with this byte."""
TLS_ONLY = b"\x15\x03\x03\x00\x02\x02\x46\x00"
"""An alert of TLS, for a peer without TLS. It is filled up to the prefix of a frame, so that trmq's client can explain it."""
NOT_TLS = "it does not use TLS, and tls.server.mode is enforcing: switch TLS on at the peer, or list an Apache slave in haTrustedAddresses"
FIRST_READ_BYTES = 2048
HANDSHAKE_S = 10.0
HANDSHAKES_MAX = 512
LINGER_S = 1.0
"""A refused peer has this time to read the alert. A close with unread data is a reset, which may overtake it."""


class Acceptor:
    """Runs the TLS handshakes at all ports of one server, within the module's limits. With `enforcing`, it refuses plain connections."""

    def __init__(self, host: Host, contexts: Contexts, *, enforcing: bool) -> None:
        self.host = host
        self.refusals = Refusals()
        self.contexts = contexts
        self._enforcing = enforcing
        if enforcing:
            enforced.add(contexts)
        self._begun: dict[trio.CancelScope, str] = {}  # with the peer's ip, the oldest first
        self._newcomers = trio.Lock()
        """New handshakes queue here first. So at most one of them waits for `_steps`, and those that have begun are not held up."""
        self._steps = trio.Lock()
        """The steps of all handshakes take turns by this lock."""
        self._wasteful = trio.Lock()
        """Open streams whose peers send many bytes without content take turns by this lock: see `TlsStream`."""

    async def open(self, below: trio.abc.Stream, first: bytes, plain_ips: Collection[str]) -> TlsStream | None:
        """Decide by its `first` bytes whether a connection uses TLS, and run the handshake if it does.

        Returns the TLS stream, or None for a plain connection. The ips in `plain_ips` need no TLS even with `enforcing`. Raises
        `trio.BrokenResourceError` for a refused connection.
        """
        if first[0] != HANDSHAKE_RECORD and not self._enforcing and not begins_header(first):
            return None
        try:
            (_, port), (ip, _) = self.host.ends(below)
        except OSError as error:
            raise trio.BrokenResourceError(str(error)) from None
        if first[0] == HANDSHAKE_RECORD:
            try:
                return await self._shake_hands(below, first, ip)
            except HandshakeFailed as error:
                reason = str(error)
        elif begins_header(first):
            # The layer below takes a trusted peer's header at a port for clients. So this peer is not trusted, or this is another port.
            reason = NOT_TRUSTED
        elif ip in plain_ips:
            return None
        else:
            self.host.send_now(below, TLS_ONLY)
            reason = NOT_TLS
        self.refusals.add(ip, port, reason)
        with trio.move_on_after(LINGER_S), suppress(trio.BrokenResourceError):
            while await below.receive_some(FIRST_READ_BYTES):
                pass
        raise trio.BrokenResourceError(reason)

    async def _shake_hands(self, below: trio.abc.Stream, first: bytes, ip: str) -> TlsStream:
        """Run the server's side of a handshake. Raises `HandshakeFailed`, also if it takes too long or must make room for another one."""
        stream = TlsStream(self.host, below, self._wasteful)
        with trio.move_on_after(HANDSHAKE_S) as limit:
            async with self._newcomers:
                await self._turn()
            self._make_room()
            self._begun[limit] = ip
            try:
                stream.begin(self.contexts, None)
                await stream.shake_hands(first, self._turn)
                return stream
            finally:
                self._begun.pop(limit, None)
        # The scope was cancelled before its deadline, so `_make_room` has ended this handshake.
        if trio.current_time() < limit.deadline:
            raise HandshakeFailed(f"{HANDSHAKES_MAX} TLS handshakes are unfinished, the limit, and most are from this peer's address")
        raise HandshakeFailed(f"its TLS handshake was not complete after {HANDSHAKE_S:g} s")

    async def _turn(self) -> None:
        """Wait until this handshake may take its next step."""
        async with self._steps:
            await trio.lowlevel.checkpoint()

    def _make_room(self) -> None:
        """At `HANDSHAKES_MAX`, cancel the oldest handshake of the ip that has the most."""
        if len(self._begun) >= HANDSHAKES_MAX:
            oldest = oldest_of_busiest_ip(self._begun)
            del self._begun[oldest]
            oldest.cancel()


class Accepted(trio.abc.Stream):
    """A connection that may turn out to be TLS or plain. Servers read first, so nothing can be sent before that is known."""

    def __init__(self, acceptor: Acceptor, below: trio.abc.Stream, plain_ips: Collection[str]) -> None:
        self.below = below
        self.tls: TlsStream | None = None
        self._acceptor = acceptor
        self._plain_ips = plain_ips
        self._chosen: trio.abc.Stream | None = None
        """The stream that carries the data: `tls` or `below`. It is None until the first read has decided that."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if self._chosen is None:
            first = bytes(await self.below.receive_some(min(max_bytes or FIRST_READ_BYTES, FIRST_READ_BYTES)))
            if not first:
                return first
            self.tls = await self._acceptor.open(self.below, first, self._plain_ips)
            self._chosen = self.tls or self.below
            self.receive_some = self._chosen.receive_some  # type: ignore[method-assign]  # later reads skip this class
            if self.tls is None:
                return first
            self.send_now = self.tls.send_now  # type: ignore[method-assign]  # and so do writes
        return await self._chosen.receive_some(max_bytes)

    def send_now(self, data: Buffer) -> int:
        return self._acceptor.host.send_now(self._writable(), data)

    def _writable(self) -> trio.abc.Stream:
        if self._chosen is None:
            raise trio.BrokenResourceError("the peer has sent nothing yet, so it is unknown whether the connection uses TLS")
        return self._chosen

    async def send_all(self, data: Buffer) -> None:
        await self._writable().send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self.below.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self.below.aclose()


class Listener(trio.abc.Listener[trio.abc.Stream]):
    """A port that takes both TLS and plain connections, and wraps each in `Accepted`. The ips in `plain_ips` need no TLS."""

    def __init__(self, acceptor: Acceptor, below: trio.abc.Listener[trio.abc.Stream], plain_ips: Collection[str]) -> None:
        self.below = below
        self._acceptor = acceptor
        self._plain_ips = plain_ips

    async def accept(self) -> trio.abc.Stream:
        return Accepted(self._acceptor, await self.below.accept(), self._plain_ips)

    def close_and_take(self) -> list[trio.abc.Stream]:
        return [Accepted(self._acceptor, stream, self._plain_ips) for stream in close_and_take(self.below)]

    async def aclose(self) -> None:
        await self.below.aclose()
