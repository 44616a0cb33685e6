"""`LocalPort`: a server's port for clients in its own process. Its connections need no socket, no TLS, and no reachable address.

A connection is a `Pipe` of bytes with a reader at each end. Frequent requests and most answers bypass the readers (`direct`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import trio

from trmq.host import Address, Buffer, Host
from trmq.remoting.budget import READ_BYTES
from trmq.remoting.client import parse_address
from trmq.remoting.direct import DirectReader
from trmq.runtime.signals import Broadcast


class Pipe(trio.abc.Stream):
    """One end of an in-process connection. It buffers at most `READ_BYTES` that its reader has not read yet."""

    other: Pipe
    """The other end. The attribute is deleted when the connection closes."""
    is_in_process = True

    def __init__(self, local: Address, peer: Address, *, is_server: bool) -> None:
        self.ends = (local, peer)
        self._is_server = is_server
        self._unread = bytearray()
        self._closed = False
        self._drained = Broadcast()
        self._waiting = trio.lowlevel.ParkingLot()
        """The reader, while it waits for bytes. Trio takes it out at the moment of a cancellation, as when a role closes its ports."""
        self._direct: DirectReader | None = None

    def attach_reader(self, direct: DirectReader) -> None:
        """Let the other end call `direct`, instead of sending bytes to this end's reader."""
        if not self._closed:
            self._direct = direct
            if not self._is_server:
                direct.conn.direct_server = self._direct_server

    def _direct_server(self) -> DirectReader | None:
        """At the client's end: return the server's `DirectReader` if it can take a request now, or else None."""
        if self._closed or (server := self.other._direct) is None:
            return None
        return server if self.other._waiting and server.has_time() else None

    def send_now(self, data: Buffer, *, is_whole: bool = False) -> int:
        """Send without waiting, and return the number of bytes taken. `is_whole` says that the data has only whole frames.

        The server's end first delivers its `DirectReader.answers`. It also delivers whole frames directly, if the client's reader is idle.
        """
        if self._closed:
            raise trio.BrokenResourceError("the connection is closed")
        other = self.other
        if self._is_server and (server := self._direct) is not None and (client := other._direct) is not None:
            if server.answers:
                answers = server.answers.copy()
                server.answers.clear()
                client.take_answers(answers)
            if not data or (is_whole and len(data) <= READ_BYTES and other._waiting and client.take_frames(data)):
                return len(data)
        data = data[: READ_BYTES - len(other._unread)]
        other._unread += data
        if other._waiting:
            other._waiting.unpark_all()
        return len(data)

    async def send_all(self, data: Buffer) -> None:
        await trio.lowlevel.checkpoint()
        rest = memoryview(data)
        while rest := rest[self.send_now(rest) :]:
            await self.wait_send_all_might_not_block()

    async def wait_send_all_might_not_block(self) -> None:
        while not self._closed and len(self.other._unread) >= READ_BYTES:
            await self.other._drained.wait()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        if self._unread or self._closed:
            await trio.lowlevel.checkpoint()
        while not (self._unread or self._closed):
            await self._waiting.park()
        data = bytes(self._unread[:max_bytes])
        del self._unread[: len(data)]
        self._drained.notify_all()
        return data

    def close(self, *, reset: bool = False) -> None:
        """Close both ends. The other end can still read the bytes that it has received, unless `reset` is set."""
        self._unread.clear()
        for end in () if self._closed else (self, self.other):
            del end.other
            if reset:
                end._unread.clear()
            end._closed = True
            end._direct = None  # it points back
            end._waiting.unpark_all()
            end._drained.notify_all()

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()


class LocalPort(trio.abc.Listener[trio.abc.Stream]):
    """A listener for clients in the same process. It stands in for the server's `address`.

    It can be closed and opened again, like the server's other ports.
    """

    def __init__(self, address: Callable[[], str]) -> None:
        self.address = address
        self.listens = False
        self._backlog = deque[Pipe]()
        self._arrived = Broadcast()

    def host(self, below: Host, client: Address = ("127.0.0.1", 0)) -> Host:
        """A host that listens here, and connects here. The server sees `client` as the peer."""
        return _LocalHost(below, self, client)

    def connect(self, client: Address) -> Pipe:
        """Open a connection, and return the client's end. Raises `ConnectionRefusedError` while the port does not listen."""
        if not self.listens:
            raise ConnectionRefusedError("the broker of this process does not serve now: it is not listening for connections")
        server = parse_address(self.address())
        near = Pipe(client, server, is_server=False)
        far = Pipe(server, client, is_server=True)
        near.other = far
        far.other = near
        self._backlog.append(far)
        self._arrived.notify_all()
        return near

    async def accept(self) -> Pipe:
        await trio.lowlevel.checkpoint()
        while not self._backlog:
            await self._arrived.wait()
        return self._backlog.popleft()

    async def aclose(self) -> None:
        self.listens = False
        while self._backlog:
            self._backlog.pop().close()
        await trio.lowlevel.checkpoint()


class _LocalHost:
    """A `Host` that listens at a `LocalPort`, and connects to it for the server's address. All else goes to the host `below`."""

    def __init__(self, below: Host, port: LocalPort, client: Address) -> None:
        self._below = below
        self._port = port
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._below, name)

    def wall_ms(self) -> int:
        return self._below.wall_ms()  # each delivery asks, and `__getattr__` is slow

    async def connect(self, address: Address) -> trio.abc.Stream:
        return self._port.connect(self._client) if address == self.bound(self._port) else await self._below.connect(address)

    async def listen(self, address: Address, *, key: str = "") -> Sequence[trio.abc.Listener[trio.abc.Stream]]:
        self._port.listens = True
        return [self._port]

    def bound(self, listener: trio.abc.Listener[trio.abc.Stream]) -> Address:
        return parse_address(self._port.address())

    def ends(self, stream: trio.abc.Stream) -> tuple[Address, Address]:
        return stream.ends if type(stream) is Pipe else self._below.ends(stream)

    def send_now(self, stream: trio.abc.Stream, data: Buffer) -> int:
        # A connection sends the rest of a frame with `send_all`.
        return stream.send_now(data, is_whole=True) if type(stream) is Pipe else self._below.send_now(stream, data)

    def reset(self, stream: trio.abc.Stream) -> None:
        if type(stream) is Pipe:
            stream.close(reset=True)
        else:
            self._below.reset(stream)
