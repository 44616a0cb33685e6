"""`WorkerHost`: the machine of a worker, whose connections come from its supervisor. `shared_ports` has the protocol."""

from __future__ import annotations

import errno
import json
import os
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

import trio

from trmq.errors import ConfigError
from trmq.host import Address

from .descriptors import RealDescriptors
from .listener import RealListener
from .machine import RealHost
from .passing import receive_descriptor, send_descriptor


class WorkerHost(RealHost):
    """A `RealHost` whose ports are opened by the supervisor. `descriptor` is the inherited `SharedPorts.descriptor`."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(".")
        self._requests = socket.socket(fileno=descriptor)
        self._requests.setblocking(False)
        self._requesting = trio.Lock()

    async def listen(self, address: Address, *, key: str = "listenPort") -> Sequence[RealListener]:
        """Ask the supervisor to listen on `address`.

        Returns a listener for this worker's share of the connections. Raises `ConfigError`.
        """
        try:
            with ExitStack() as on_failure:
                channel, other_end = trio.socket.socketpair()
                on_failure.enter_context(channel)
                with other_end:
                    await self._request(json.dumps([*address, key, os.getpid()]).encode(), other_end.fileno())
                if isinstance(answer := json.loads(await _read_line(channel)), str):
                    raise ConfigError(answer)
                listener = _WorkerListener(channel, self.descriptors, (answer[0], answer[1]))
                on_failure.pop_all()
        except OSError as error:
            raise ConfigError(
                f"the supervisor (this worker's parent process) has not opened port {address[1]} ({error.strerror}): "
                "check whether the supervisor still runs"
            ) from error
        return [listener]

    def bound(self, listener: trio.abc.Listener[Any]) -> Address:
        assert isinstance(listener, _WorkerListener)
        return listener.address

    async def _request(self, request: bytes, channel: int) -> None:
        """Send a request to the supervisor, with the descriptor of the channel's other end."""
        async with self._requesting:
            while True:
                with suppress(BlockingIOError):
                    send_descriptor(self._requests, request, channel)
                    return
                await trio.lowlevel.wait_writable(self._requests)


class _WorkerListener(RealListener):
    """A listener whose socket is the channel to the supervisor. It accepts a connection by receiving its descriptor."""

    def __init__(self, channel: trio.socket.SocketType, descriptors: RealDescriptors, address: Address) -> None:
        super().__init__(channel, descriptors)
        self.address = address

    def close_and_take(self) -> list[trio.abc.Stream]:
        with suppress(OSError):
            self._plain.shutdown(socket.SHUT_RD)  # from now on, the supervisor chooses other workers
        return super().close_and_take()

    async def _next(self) -> trio.SocketStream:
        while True:
            await trio.lowlevel.wait_readable(self.socket)
            try:
                return self._next_nowait()
            except BlockingIOError:
                continue
            except ConnectionResetError:  # the supervisor leaves this port to other workers, or it was killed
                await trio.sleep_forever()

    def _next_nowait(self) -> trio.SocketStream:
        mark, descriptors = receive_descriptor(self._plain, 1)
        if not mark:
            raise ConnectionResetError
        if not descriptors:
            raise OSError(errno.EMFILE, "the system has dropped a connection, because no descriptor is free")
        return trio.SocketStream(trio.socket.from_stdlib_socket(socket.socket(fileno=descriptors[0])))


async def _read_line(channel: trio.socket.SocketType) -> bytes:
    """Read one line, byte by byte. The bytes after the line must stay unread, because they carry descriptors."""
    line = b""
    while not line.endswith(b"\n"):
        if not (byte := await channel.recv(1)):
            raise OSError(errno.EPIPE, "no answer")
        line += byte
    return line
