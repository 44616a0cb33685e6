"""Hosts for nodes that share one process: real sockets on loopback, and a disk in memory.

A disk in memory needs no threads and no syncs, and no file is left if the tests are killed.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from weakref import WeakSet

import trio

from trmq.config.shape import ClusterShape
from trmq.entry import OFFSETS_FOLDERS
from trmq.errors import ConfigError
from trmq.host import Address, Buffer, T
from trmq.real_host import RealHost, RealStream
from trmq.real_host.descriptors import RealDescriptors
from trmq.real_host.listener import RealListener
from trmq.real_host.temporary import unmade_folder
from trmq.sim.disk import Dead, SimDisk

from .nodes import Cluster, Topics, open_cluster

LOOPBACK = "127.0.0.1"
PORT_TRIES_MAX = 100


class Loopback:
    """The hosts of one cluster, and their ports."""

    def __init__(self) -> None:
        self._hosts: dict[str, LoopbackHost] = {}
        self._reserved: list[socket.socket] = []

    def host(self, name: str) -> LoopbackHost:
        """The running host of this name. After a crash, it is a new one with the same disk."""
        last = self._hosts.get(name)
        if last is None or last.dead:
            self._hosts[name] = LoopbackHost(name, SimDisk(name) if last is None else last.next_disk)
        return self._hosts[name]

    def address(self, name: str, *, also_below: int = 0) -> Address:
        """Reserve a free port, and the port that is `also_below` lower, if that is given. Raises `ConfigError` if no such pair is found.

        On Linux, the ports stay reserved while their node is down, so no other test gets them.
        """
        for _ in range(PORT_TRIES_MAX):
            port = self._reserve(0)
            with suppress(OSError):
                if also_below:
                    self._reserve(port - also_below)
                return LOOPBACK, port
        raise ConfigError(f"no free pair of ports for {name} was found on {LOOPBACK}: run fewer tests at a time")

    def _reserve(self, port: int) -> int:
        """Bind a socket to `port`, or with 0 to any free one, and return the port. Raises `OSError` if it is in use.

        The socket never listens. So on Linux, a node's listener can bind the same port.
        """
        sock = socket.socket()
        self._reserved.append(sock)
        sock.bind((LOOPBACK, port))
        port = int(sock.getsockname()[1])
        if sys.platform == "linux":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # only now, so that `bind` has refused a port in use
        else:  # pragma: no cover - other systems let no listener share the port
            sock.close()
        return port

    def close(self) -> None:
        for sock in self._reserved:
            sock.close()


class LoopbackHost(RealHost):
    """The host of one node from a start to a crash. Implements `host.Host`.

    It knows all of the node's sockets, so that `crash` can end them at once. After a crash it is `dead` for good: `connect`, `listen` and
    `send_now` raise `Dead`. `next_disk` is then the disk for the node's next host.
    """

    def __init__(self, name: str, disk: SimDisk) -> None:
        super().__init__(".", name=name)
        self.disk = self.next_disk = disk  # type: ignore[assignment]  # both are a `host.Disk`
        self.disk_meter = disk.meter
        self.descriptors = RealDescriptors(reserve_max=0)  # the process belongs to the user's tests
        self.dead = False
        self._sockets: WeakSet[trio.socket.SocketType] = WeakSet()
        self._listeners: list[RealListener] = []
        self._scope = trio.CancelScope()

    def open_files_max(self) -> int:
        return super().open_files_max() + self.disk.files_max  # a file in memory takes no descriptor

    async def run(self, main: Callable[[LoopbackHost], Awaitable[object]]) -> None:
        """Run a program until it ends or the host crashes."""
        try:
            with self._scope:
                await main(self)
        except* Dead:
            assert self.dead
        finally:
            for listener in self._listeners:
                await trio.aclose_forcefully(listener)
            for sock in list(self._sockets):
                sock.close()

    def crash(self) -> None:
        """Like `kill -9`. Disk and sockets stop in this step, so the `finally` blocks of the cancelled tasks reach neither."""
        if not self.dead:
            self.dead = True
            self.next_disk = self.next_disk.crash("kill")
            for sock in [*(listener.socket for listener in self._listeners), *self._sockets]:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)  # unlike `close`, this also works if a forked child has the socket
            self._scope.cancel()

    def _alive(self) -> None:
        """Raise `Dead` if this host has crashed."""
        if self.dead:
            raise Dead(f"{self.name} was killed")

    def own(self, stream: trio.abc.Stream) -> None:
        """Remember a new connection, so that `crash` ends it. If the host has crashed meanwhile, reset it and raise `Dead`."""
        assert isinstance(stream, RealStream | trio.SocketStream)
        self._sockets.add(stream.socket)
        if self.dead:
            self.reset(stream)
        self._alive()

    async def connect(self, address: Address) -> RealStream | trio.SocketStream:
        self._alive()
        stream = await super().connect(address)
        self.own(stream)
        return stream

    async def listen(self, address: Address, *, key: str = "listenPort") -> Sequence[RealListener]:
        self._alive()
        listeners = await super().listen(address, key=key)
        self._listeners += listeners
        self._alive()
        for listener in listeners:
            listener.on_accept = self.own
        return listeners

    def send_now(self, stream: trio.abc.Stream, data: Buffer) -> int:
        self._alive()
        return super().send_now(stream, data)

    async def calculate(self, work: Callable[[], T]) -> T:
        """Do the work in the event loop, where a real host would use a thread."""
        await trio.lowlevel.checkpoint()
        return work()

    def local_ip(self) -> str:
        return LOOPBACK


@asynccontextmanager
async def on_loopback(shape: ClusterShape, topics: Topics) -> AsyncIterator[Cluster]:
    """Run a cluster on such hosts. Its broadcasting consumers keep their offsets in a temporary folder, which the first of them creates."""
    with closing(Loopback()) as network:
        async with open_cluster(shape, network, topics) as cluster:
            with unmade_folder("trmq-offsets-") as OFFSETS_FOLDERS[cluster.namesrv]:
                try:
                    yield cluster
                finally:
                    del OFFSETS_FOLDERS[cluster.namesrv]
