"""`OnePortRelay`: a proxy whose name server port also serves gRPC, and the master of group number 0.

Apache's proxy has only that port, so containers publish no other.

A client may ask for routes and send on one connection. So each frame goes where its code belongs: to the name port, or to the proxy's own
port for that master. Further groups keep their ports, because not every request names its group.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from trmq.errors import RemoteProtocolError
from trmq.host import Address, Host, address_text
from trmq.remoting import Limits, serve_remoting
from trmq.remoting.local import LocalPort
from trmq.remoting.server import Admission
from trmq.tls import without_tls
from trmq.tls.accepting import HANDSHAKE_RECORD
from trmq.wire.codes import FLAG_RESPONSE, RequestCode
from trmq.wire.frame import HEADER_BYTES_MAX

from .advertised import Advertised
from .copying import copy_both_ways
from .frames import decoded
from .links import Link
from .name_port import CHANGES, OF_BROKERS, READS
from .ports import FIRST_MASTER
from .room import READ_BYTES, Room
from .service import Relay

OF_NAME_SERVERS = OF_BROKERS | {*READS, *CHANGES, RequestCode.GET_ROUTEINFO_BY_TOPIC, RequestCode.GET_BROKER_CLUSTER_INFO}
OF_NAME_SERVERS |= {RequestCode.GET_BROKER_MEMBER_GROUP, RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS}
OF_GRPC = (b"PRI ", bytes([HANDSHAKE_RECORD]))
"""The first bytes of a gRPC connection: HTTP/2's preface, or TLS. Without a configured certificate, only the gRPC port takes TLS."""
PREFIX = struct.Struct(">II")
SMALL_BYTES = 4096
"""The size of a header, or of a piece of a body, that a connection may hold even while memory is short."""
ENDED = (EOFError, OSError, RemoteProtocolError, trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError)


class _Shared(Advertised):
    """Advertises the name server port itself as the address of the master of group number 0."""

    def address(self, dialled: Address, step: int) -> str:
        return super().address(dialled, 0 if step == FIRST_MASTER else step)


class OnePortRelay(Relay):
    """A `Relay` that sorts the traffic of its name server port by protocol and by request code."""

    async def _serve_name_port(self, *, task_status: trio.TaskStatus[Address]) -> None:
        """Listen on the shared port. The name port's own service runs behind it, at a `LocalPort`."""
        config = self._config
        host = without_tls(self.host)
        self._advertised = _Shared(*self._advertised)
        listeners = list(await host.listen((config.bind_address, config.remoting_listen_port), key="remotingListenPort"))
        bound = self._dialled = host.bound(listeners[0])
        self._inner = LocalPort(lambda: address_text(*self._dialled))
        self._room = Room(config.buffer_bytes_max // 8)
        async with trio.open_nursery() as nursery:
            await nursery.start(serve_remoting, self._inner.host(host), self._name_port, bound, Limits.of(config), self._budget)
            task_status.started(bound)
            serve = partial(self._serve, host, Admission(host, self._budget, bound[1]))
            await trio.serve_listeners(serve, listeners, handler_nursery=nursery)

    async def _serve(self, host: Host, admission: Admission, stream: trio.abc.Stream) -> None:
        """Serve one connection: copy it to the gRPC port if its first bytes are gRPC's, or else pass each frame to its server."""
        if (link := admission.admit(stream, Link)) is None:
            return
        idle_s = self._config.server_channel_max_idle_time_seconds
        try:
            with link.scope, suppress(*ENDED):
                with trio.fail_after(idle_s):
                    first = await _exactly(stream, PREFIX.size)
                self._budget.spoke(link)
                if first.startswith(OF_GRPC) and self._serves_grpc:
                    async with await host.connect((link.local[0], self._config.grpc_server_port)) as grpc:
                        await grpc.send_all(first)
                        await copy_both_ways(host, stream, grpc, self._room)
                else:
                    await _Fork(stream, partial(self._dial, host, link), self._room, idle_s).run(first)
        finally:
            self._budget.leave(link)
            host.reset(stream)

    @property
    def _serves_grpc(self) -> bool:
        """Whether gRPC connections are passed on. They are not with authorization.

        The gRPC port would see this proxy's address, so a client could pass a policy that excludes its own.
        """
        return self._config.grpc_server_port > 0 and not self._config.authorization_enabled

    async def _dial(self, host: Host, link: Link, for_names: bool) -> trio.abc.Stream:
        """Connect to the name port if `for_names`, or else to this proxy's own port for the master of group number 0."""
        if not for_names:
            return await host.connect((link.local[0], link.local[1] + FIRST_MASTER))
        self._dialled = link.local  # the routes depend on it
        return self._inner.connect(link.peer)


class _Fork:
    """Passes one client's frames to two servers, the name port and the master's port, and their frames back.

    It copies in pieces, and holds no whole frame. It ends when either server ends. The servers enforce the limits.
    """

    def __init__(self, client: trio.abc.Stream, dial: Callable[[bool], Awaitable[trio.abc.Stream]], room: Room, idle_s: float) -> None:
        self._client = client
        self._dial = dial
        self._room = room
        self._idle_s = idle_s
        self._servers: dict[bool, trio.abc.Stream] = {}
        """The connections that were needed so far. The key is True for the name port, and False for the master's port."""
        self._answering = trio.Lock()
        """Held while one frame goes to the client, so that the frames of the two servers do not mix."""

    async def run(self, prefix: bytes) -> None:
        """Serve the client until either side ends. `prefix` has the first bytes of its first frame, which have been read already."""
        try:
            async with trio.open_nursery() as nursery:
                with suppress(*ENDED):
                    while True:
                        await self._pass_request(prefix, nursery)
                        prefix = await _exactly(self._client, PREFIX.size)
                if isinstance(master := self._servers.get(False), trio.abc.HalfCloseableStream):
                    with suppress(*ENDED):  # a reset would discard the last one-way requests
                        await master.send_eof()
                        await trio.sleep(self._idle_s)
                nursery.cancel_scope.cancel()
        finally:
            for server in self._servers.values():
                await trio.aclose_forcefully(server)

    async def _pass_request(self, prefix: bytes, nursery: trio.Nursery) -> None:
        """Read the header of the frame that begins with `prefix`, and copy the frame to the server for its code."""
        length, mark = PREFIX.unpack(prefix)
        size = mark & 0xFFFFFF
        if size > min(length - 4, SMALL_BYTES if self._room.is_tight else HEADER_BYTES_MAX):
            raise RemoteProtocolError("the header is too long")
        self._room.used += size
        try:
            with trio.fail_after(self._idle_s):
                header = await _exactly(self._client, size)
                command = decoded(PREFIX.pack(4 + size, mark) + header)
                for_names = command.code in OF_NAME_SERVERS and not command.flag & FLAG_RESPONSE
                if for_names not in self._servers:
                    self._servers[for_names] = await self._dial(for_names)
                    nursery.start_soon(self._pass_answers, self._servers[for_names], nursery.cancel_scope)
                await self._copy(prefix + header, self._client, length - 4 - size, self._servers[for_names])
        finally:
            self._room.used -= size

    async def _pass_answers(self, server: trio.abc.Stream, whole: trio.CancelScope) -> None:
        with suppress(*ENDED):
            while True:
                length = await _exactly(server, 4)
                async with self._answering:
                    with trio.fail_after(self._idle_s):
                        await self._copy(length, server, int.from_bytes(length), self._client)
        whole.cancel()

    async def _copy(self, start: bytes, source: trio.abc.Stream, size: int, sink: trio.abc.Stream) -> None:
        """Send `start`, and then the next `size` bytes of `source`."""
        while start or size:
            piece = min(size, SMALL_BYTES if self._room.is_tight else READ_BYTES)
            self._room.used += piece
            try:
                await sink.send_all(start + await _exactly(source, piece))
            finally:
                self._room.used -= piece
            start = b""
            size = size - piece


async def _exactly(stream: trio.abc.Stream, size: int) -> bytes:
    """Read exactly `size` bytes. Raises `EOFError` if the stream ends before."""
    data = bytearray()
    while len(data) < size:
        if not (more := await stream.receive_some(size - len(data))):
            raise EOFError
        data += more
    return bytes(data)
