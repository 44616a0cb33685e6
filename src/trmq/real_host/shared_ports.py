"""`SharedPorts`: one process listens, and hands each new connection to one of its workers in turn. `worker_host` is the other end.

All workers inherit one Unix datagram socket. To listen, a worker sends a request there, with one end of a new socket pair: its *channel*.

    request         JSON [ip, port, key of the setting, the worker's process id]
    on the channel  one line of JSON: the bound [ip, port], or the sentence of an error
                    then one byte for each connection, with its descriptor

A port is open while a worker has a channel for it. So a client can use a port at once that only one worker knows yet.
There is one channel for each port and worker. Without a free descriptor, no port could accept a connection, and no worker could be started
again. So a new port reserves a descriptor for each worker, and a late or restarted worker finds its own. When half of the descriptors are
reserved, further ports get only their first worker.

Rejected: SO_REUSEPORT. A second proxy would silently share the ports, perhaps for another broker group. Also, only some systems balance
with it, and by a hash, which spreads a few connections badly.
"""

from __future__ import annotations

import json
import logging
import socket
from collections import Counter
from contextlib import suppress

import trio

from trmq.errors import ConfigError
from trmq.host import Address

from .limits import open_files_max
from .machine import BACKLOG, RealHost
from .passing import receive_descriptor, send_descriptor

logger = logging.getLogger("trmq")

REQUEST_BYTES_MAX = 2048
GATHER_S = 1.0
"""How long a new port waits for all workers. Else the first one would get all clients that return after a restart, and keep them."""
RETRY_S = 0.02
DESCRIPTORS_A_WORKER = 4
"""The descriptors that this process needs for each worker: its three pipes, and the one that reports its end."""


class SharedPorts:
    """Opens the ports that workers ask for, in the supervisor's process. Each of the `worker_count` workers must inherit `descriptor`."""

    def __init__(self, host: RealHost, worker_count: int) -> None:
        self._host = host
        self._worker_count = worker_count
        self._requests, self._workers_end = socket.socketpair(type=socket.SOCK_DGRAM)
        self.descriptor = self._workers_end.fileno()
        self._has_warned = False
        self._turns = _Turns()
        self._reserved_count = DESCRIPTORS_A_WORKER * worker_count
        self._ports: dict[tuple[Address, str], _Port] = {}
        """By the requested address and the key. Closed ones stay, so that port 0 gets the same number after the death of all workers."""

    async def run(self) -> None:
        """Serve the workers' requests to listen, until cancelled."""
        with self._requests, self._workers_end:
            async with trio.open_nursery() as nursery:
                while True:
                    await trio.lowlevel.wait_readable(self._requests)
                    request, descriptors = receive_descriptor(self._requests, REQUEST_BYTES_MAX)
                    ip, port, key, worker = json.loads(request)
                    if descriptors:  # else this process had none free, and the worker sees the end of its channel
                        await nursery.start(self._serve, socket.socket(fileno=descriptors[0]), (ip, port), key, worker, nursery)

    async def _serve(
        self, channel: socket.socket, address: Address, key: str, worker: int, nursery: trio.Nursery, *, task_status: trio.TaskStatus[None]
    ) -> None:
        """Answer one worker's request, and then give it connections until its channel ends.

        The task counts as started only when the port is open, so two workers never open the same one.
        """
        with channel:
            channel.setblocking(False)
            try:
                port = await self._open(address, key, nursery)
            except ConfigError as error:
                _answer(channel, str(error))
                task_status.started()
                return
            _answer(channel, port.address)
            task_status.started()
            if port.worker_count == self._worker_count or not port.has_worker:
                await port.serve(channel, worker)
            elif not self._has_warned:
                self._has_warned = True
                logger.warning("too few file descriptors are free, so some ports get only one worker process: raise the limit (ulimit -n)")

    async def _open(self, address: Address, key: str, nursery: trio.Nursery) -> _Port:
        """Return the port for this request, and open it if necessary. Raises `ConfigError`."""
        port = self._ports.get((address, key))
        if port is None or port.is_closed:
            listeners = await self._host.listen(address if port is None else (address[0], port.address[1]), key=key)
            bound = self._host.bound(listeners[0])
            worker_count = self._reserve(len(listeners)) if port is None else port.worker_count
            port = self._ports[address, key] = _Port(bound, [listener.detach() for listener in listeners], worker_count, self._turns)
            for listening in port.sockets:
                nursery.start_soon(port.accept, listening)
        return port

    def _reserve(self, socket_count: int) -> int:
        """Reserve descriptors for a new port. Returns how many workers the port gets: all, or one if descriptors are short."""
        self._reserved_count += socket_count + self._worker_count
        return self._worker_count if self._reserved_count <= open_files_max() // 2 else 1


class _Turns:
    """The order in which the workers have last got a connection, at any port."""

    def __init__(self) -> None:
        self.last = Counter[int]()
        """By process id: the serial number of the worker's last connection, or 0 before its first."""
        self._count = 0

    def take(self, worker: int) -> None:
        """Note that the worker with this process id has just got a connection."""
        self.last[worker] = self._count = self._count + 1


class _Port:
    """One listening port, which hands its connections to the workers in cycles. In a cycle, each worker gets one connection.

    The worker that has waited longest at all ports goes first, because an application has one connection for each broker group. Without
    cycles, two groups and two workers could give all of the busier group to one worker.
    """

    def __init__(self, address: Address, sockets: list[socket.socket], worker_count: int, turns: _Turns) -> None:
        self.address = address
        self.sockets = sockets
        self.worker_count = worker_count
        """How many workers this port is meant for: all of them, or 1 if descriptors are short."""
        self.is_closed = False
        self._turns = turns
        self._channels: dict[socket.socket, int] = {}
        """The process id of the worker behind each channel."""
        self._served_in_round: set[socket.socket] = set()
        """The channels that have had their turn in the present cycle."""
        self._has_all_workers = trio.Event()

    @property
    def has_worker(self) -> bool:
        return bool(self._channels)

    async def serve(self, channel: socket.socket, worker: int) -> None:
        """Give this worker its share of the connections, until it closes the channel or dies."""
        self._channels[channel] = worker
        if len(self._channels) >= self.worker_count:
            self._has_all_workers.set()
        try:
            await trio.lowlevel.wait_readable(channel)
        finally:
            del self._channels[channel]
            if not self._channels:
                self.close()

    async def accept(self, listening: socket.socket) -> None:
        """Accept connections and hand them to the workers, until the port is closed. It first waits up to `GATHER_S` for all workers."""
        with trio.move_on_after(GATHER_S):
            await self._has_all_workers.wait()
        while not self.is_closed:
            try:
                await trio.lowlevel.wait_readable(listening)
                connection, _ = listening.accept()
            except (OSError, trio.ClosedResourceError):  # the client has left, no descriptor is free, or the port was closed
                await trio.sleep(RETRY_S)
                continue
            with connection:
                while self._channels and not self._hand_over(connection):  # noqa: ASYNC110
                    await trio.sleep(RETRY_S)  # too many descriptors are under way; no event reports the end of that

    def close(self) -> None:
        """Empty the backlog of each listening socket, and close it. `serve` calls this when the port's last worker has left."""
        self.is_closed = True
        while self.sockets:
            with self.sockets.pop() as listening, suppress(OSError):
                trio.lowlevel.notify_closing(listening)
                for _ in range(BACKLOG):
                    with listening.accept()[0] as connection:
                        self._hand_over(connection)

    def _hand_over(self, connection: socket.socket) -> bool:
        """Pass a connection to the next worker, and return whether one has got it.

        A worker that stops, or whose channel is full, is skipped.
        """
        served = self._served_in_round
        workers = self._channels
        if served.issuperset(workers):
            served.clear()
        for channel in sorted(workers, key=lambda one: (one in served, self._turns.last[workers[one]])):
            served.add(channel)
            with suppress(OSError):
                send_descriptor(channel, b"c", connection.fileno())
                self._turns.take(workers[channel])
                return True
        return False


def _answer(channel: socket.socket, answer: Address | str) -> None:
    """Answer a worker's request for a port with one line of JSON: the bound address, or the text of the error."""
    with suppress(OSError):  # the worker has died since its request
        channel.sendall(f"{json.dumps(answer)}\n".encode())
