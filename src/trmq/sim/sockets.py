"""The sockets of a simulated host: streams and listeners. `sim.net` connects them, and a `Pipe` carries each direction's bytes."""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import trio
from trio.lowlevel import ParkingLot, checkpoint

from trmq.host import Address, Buffer
from trmq.sim.device import Dead
from trmq.sim.pipe import Pipe

BACKLOG = 1024


class Endpoint:
    """One incarnation of a host as the network sees it: its address and its sockets."""

    def __init__(self, name: str, ip: str) -> None:
        self.name = name
        self.ip = ip
        self.dead = False  # its disk and network no longer work
        self.streams: dict[SimStream, None] = {}
        self.listeners: dict[int, SimListener] = {}
        self.sockets_exhausted = False
        self.sockets_lent = 0
        """How many sockets it can still open from its reserve of descriptors while `sockets_exhausted` is set."""
        self._port = 40_000

    def exhaust_sockets(self, *, exhausted: bool) -> None:
        """Begin or end a shortage of descriptors. During it, the process cannot connect, and incoming connections stay in the backlog."""
        self.sockets_exhausted = exhausted
        for listener in self.listeners.values():
            listener._arrived.unpark_all()

    def take_socket(self) -> bool:
        """Take a descriptor for a new socket, from the reserve if there is a shortage. Returns whether one was free."""
        if not self.sockets_exhausted:
            return True
        is_free = self.sockets_lent > 0
        self.sockets_lent -= is_free
        return is_free

    def alive(self) -> None:
        """Raise `Dead` if this incarnation has crashed."""
        if self.dead:
            raise Dead(f"{self!r}")

    def free_port(self) -> int:
        self._port += 1
        return self._port


class SimStream(trio.abc.HalfCloseableStream):
    """One end of a connection, as its host sees it. Raises `Dead` when the host's incarnation was killed."""

    def __init__(self, host: Endpoint, incoming: Pipe, outgoing: Pipe, local: Address, remote: Address) -> None:
        self.local = local
        self.remote = remote
        self.closed = False
        self._host = host
        self._in = incoming
        self._out = outgoing
        self._receiving = False
        self._sending = False
        self._ended = False
        host.streams[self] = None

    def _check(self, pipe: Pipe) -> None:
        """Raise if `pipe` cannot be used: the host has crashed, the stream is closed, or the connection is broken."""
        if self._host.dead:
            self._host.alive()
        if self.closed:
            raise trio.ClosedResourceError("this stream was closed")
        # A test has planned to break the connection after a number of bytes, and this end has received them all.
        if pipe.drop_after == 0 and pipe is self._in:
            self.reset("connection reset by drop_after")
        if pipe.broken:
            raise trio.BrokenResourceError(pipe.broken)

    def _check_out(self) -> None:
        self._check(self._out)
        if self._ended:
            raise trio.ClosedResourceError("send_eof was called")
        if self._out.receiver_gone:
            raise trio.BrokenResourceError("the peer closed the connection")

    @contextmanager
    def _one_sender(self) -> Iterator[None]:
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        self._sending = True
        try:
            yield
        finally:
            self._sending = False

    async def send_all(self, data: Buffer) -> None:
        with self._one_sender():
            await checkpoint()
            self._check_out()
            rest = memoryview(data).cast("B")
            while rest:
                rest = rest[self._out.put(rest) :]
                self._check_out()
                if rest and self._out.size >= self._out.window:
                    await self._out.room.wait()
                    self._check_out()

    def send_now(self, data: Buffer) -> int:
        """Send as much as fits into the window, without waiting. Returns the number of bytes sent."""
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        if self._host.dead:
            self._host.alive()
        if self.closed:
            raise trio.BrokenResourceError("this stream was closed")
        self._check_out()
        sent = self._out.put(memoryview(data).cast("B"))
        self._check_out()
        return sent

    async def wait_send_all_might_not_block(self) -> None:
        with self._one_sender():
            await checkpoint()
            self._check_out()
            while self._out.size >= self._out.window:
                await self._out.room.wait()
                self._check_out()

    async def send_eof(self) -> None:
        with self._one_sender():
            await checkpoint()
            self._check(self._out)
            self._ended = True
            self._out.end()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        size_max = 65536 if max_bytes is None else operator.index(max_bytes)
        if size_max < 1:
            raise ValueError("max_bytes must be at least 1")
        if self._receiving:
            raise trio.BusyResourceError("another task is receiving on this stream")
        self._receiving = True
        try:
            await checkpoint()
            pipe = self._in
            while True:
                self._check(pipe)
                data = pipe.take(size_max)
                if data is not None:
                    return data
                await pipe.arrival.wait(pipe.next_arrival())
        finally:
            self._receiving = False

    def reset(self, reason: str) -> None:
        """Break the connection in both directions. Unread bytes are lost."""
        self._in.reset(reason)
        self._out.reset(reason)

    async def aclose(self) -> None:
        self.close()
        await checkpoint()

    def close(self) -> None:
        """Close the stream. Bytes already sent are still delivered. Does nothing after a crash."""
        if self.closed or self._host.dead:
            return
        self.hang_up()

    def hang_up(self) -> None:
        """Close this end in order, even if its host is dead. The network does this for the streams of a killed process."""
        self.closed = True
        self._host.streams.pop(self, None)
        self._out.end()
        self._in.receiver_gone = True
        self._in.wake()
        self._out.wake()

    def abort(self) -> None:
        """Close with a reset: bytes in flight never arrive.

        A cut network drops the reset too. The peer then gets a reset for its first send after the cut has ended.
        """
        if self.closed or self._host.dead:
            return
        self.closed = True
        self._host.streams.pop(self, None)
        if self._out.blocked:
            self._out.queue.clear()
            self._out.size = 0
            self._in.silent = True
            self._in.wake()
            self._out.wake()
        else:
            self.reset("connection reset by the peer")

    def fall_silent(self) -> None:
        """Leave the connection without telling the peer, because the host has lost power."""
        self._in.silent = True
        self._in.wake()
        self._out.wake()


class SimListener(trio.abc.Listener[SimStream]):
    """Accepts connections for one address. As in TCP, up to `BACKLOG` established connections wait for `accept`."""

    def __init__(self, host: Endpoint, address: Address) -> None:
        self.address = address
        self.host = host
        self.closed = False
        self._waiting: deque[SimStream] = deque()
        self._arrived = ParkingLot()
        self._accepting = False

    @property
    def full(self) -> bool:
        return len(self._waiting) >= BACKLOG

    def serves(self, host: Endpoint) -> bool:
        """Whether `host` can connect to this listener. Only its own host reaches a listener on 127.0.0.1."""
        return host is self.host or self.address[0] != "127.0.0.1"

    def offer(self, stream: SimStream) -> None:
        """Put the server's end of a new connection into the backlog."""
        self._waiting.append(stream)
        self._arrived.unpark_all()

    async def accept(self) -> SimStream:
        if self._accepting:
            raise trio.BusyResourceError("another task is accepting")
        self._accepting = True
        try:
            await checkpoint()
            while True:
                self.host.alive()
                if self.closed:
                    raise trio.ClosedResourceError("this listener was closed")
                if self._waiting and self.host.take_socket():
                    return self._waiting.popleft()
                await self._arrived.park()
        finally:
            self._accepting = False

    async def aclose(self) -> None:
        if not self.closed and not self.host.dead:
            self.shut()
        await checkpoint()

    def close_and_take(self) -> list[SimStream]:
        """Stop listening, and return the connections in the backlog instead of resetting them. See `host.close_and_take`."""
        if self.closed or self.host.dead:
            return []
        streams = list(self._waiting)
        self._waiting = deque()
        self.shut()
        return streams

    def shut(self) -> None:
        """Stop listening, even if the host is dead, and reset the connections in the backlog."""
        self.closed = True
        self.host.listeners.pop(self.address[1], None)
        self._arrived.unpark_all()
        for stream in self._waiting:
            stream.reset("connection reset: the listener was closed")
