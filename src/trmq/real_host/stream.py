"""`RealStream`: the TCP connection of the real host, which costs less for each message than Trio's."""

from __future__ import annotations

import operator
import os
import select
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn

import trio

from trmq.host import Buffer

from .channels import LONG_STEP_S, NEXT_BYTES_S, SocketChannel
from .poller import BUSY_S, current_poller

# Limits of a stream's read size. It grows after a full read and shrinks after a small one. The C library maps and unmaps a large buffer
# each time, which costs as much as the read.
READ_SIZE_MIN = 16 * 1024
READ_SIZE_MAX = 256 * 1024

LARGE_READ_BYTES = 32 * 1024
"""After a read of this size, a peer does not count as busy (see `poller`). A batch of small requests or records stays below it."""
AT_REST_BYTES_MAX = 4 * 1024
"""After a larger read, the next one does not rest. Else each part of a large input, such as a client's stack dump, would be late."""


class RealStream(trio.abc.HalfCloseableStream):
    """A TCP connection like `trio.SocketStream`, with fewer steps per message. It can also send without waiting.

    A read waits before it tries. A peer that sends one request at a time never has the next one ready, and a failed attempt costs as
    much as a read. With 16 such peers, a request takes 15.7 µs of CPU instead of 18.2.
    """

    def __init__(self, sock: trio.socket.SocketType) -> None:
        with suppress(OSError):  # macOS refuses this if the peer has disconnected
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = sock
        self._fd = sock.fileno()
        """-1 after the stream is closed."""
        self._read_size = READ_SIZE_MIN
        self._poller = current_poller()
        self._waits_since = 0.0
        """When the last read began to wait. The peer is busy if the next read begins within `BUSY_S`."""
        self._sending = False
        self._ended = False
        """`send_eof` was called."""
        self._floods = False
        """The last read was large, or it has filled a reader's limit of at least `READ_SIZE_MIN`."""
        self._resting = self._expects_more = self._has_priority = False
        self._step_ends_at: float | None = None
        """Until then, reads with priority keep the event loop. None if the last read has given it up."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Wait for bytes, and return them. A resting stream may return late, and a stream with priority may have no checkpoint."""
        size_max = 65536 if max_bytes is None else operator.index(max_bytes)
        if size_max < 1:
            raise ValueError("max_bytes must be at least 1")
        if self._fd < 0:
            await self._closed()
        while True:
            now = time.monotonic()
            busy = now - self._waits_since < BUSY_S and (not self._floods or self._poller.is_small)
            self._waits_since = now
            try:
                if self._resting and not self._expects_more:
                    await self._poller.readable_at_rest(self._fd)
                elif not (self._has_priority and self._is_readable_soon(now)):
                    self._step_ends_at = None
                    await self._poller.readable(self._fd, now if busy else 0.0)
                size = self._read_size
                data = os.read(self._fd, size if size < size_max else size_max)
                self._expects_more = len(data) > AT_REST_BYTES_MAX
                self._floods = len(data) >= READ_SIZE_MIN and len(data) >= min(LARGE_READ_BYTES, size_max)
                if len(data) == size and size < READ_SIZE_MAX:
                    self._read_size = size * 4
                elif len(data) * 16 < size and size > READ_SIZE_MIN:
                    self._read_size = size // 4
                return data
            except BlockingIOError:  # a spurious wake-up
                continue
            except OSError as error:
                if self._fd < 0:
                    await self._closed()
                raise trio.BrokenResourceError(f"socket connection broken: {error}") from error

    def set_priority(self, has_priority: bool) -> None:
        """See `host.priority_switch`."""
        self._has_priority = has_priority and self._poller.allows_priority

    def _is_readable_soon(self, now: float) -> bool:
        """Block the event loop for up to `NEXT_BYTES_S`, as `Copier.has_priority` does, and return whether bytes have come.

        Returns False at once if other tasks must have their turn first.
        """
        if self._step_ends_at is None:
            self._step_ends_at = now if trio.lowlevel.current_statistics().tasks_runnable else now + LONG_STEP_S
        if sys.platform == "win32" or now >= self._step_ends_at:
            return False
        waiting = select.poll()
        waiting.register(self._fd, select.POLLIN)
        return bool(waiting.poll(NEXT_BYTES_S * 1000))

    def set_resting(self, resting: bool) -> None:
        """See `host.rest_switch`. A rest begins with the next read."""
        self._resting = resting
        if not resting:
            self._poller.end_rest(self._fd)

    def send_now(self, data: Buffer) -> int:
        """Send without waiting, and return the number of bytes sent. Raises `trio.BrokenResourceError`."""
        if self._fd < 0:
            raise trio.BrokenResourceError("this stream was closed")
        try:
            return os.write(self._fd, data)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise trio.BrokenResourceError(f"socket connection broken: {error}") from error

    async def send_all(self, data: Buffer) -> None:
        with self._one_sender():
            await trio.lowlevel.checkpoint()
            if self._fd < 0 or self._ended:
                await self._closed()
            rest = memoryview(data)
            while rest:
                rest = rest[self.send_now(rest) :]
                if rest:
                    await self._poller.writable(self._fd)

    async def wait_send_all_might_not_block(self) -> None:
        with self._one_sender():
            if self._fd < 0:
                await self._closed()
            await self._poller.writable(self._fd)

    async def send_eof(self) -> None:
        with self._one_sender():
            await trio.lowlevel.checkpoint()
            if self._fd < 0:
                await self._closed()
            self._ended = True
            try:
                self.socket.shutdown(socket.SHUT_WR)
            except OSError as error:
                raise trio.BrokenResourceError(f"socket connection broken: {error}") from error

    async def aclose(self) -> None:
        self._poller.closing(self._fd)
        self.socket.close()  # wakes the tasks that wait on it
        self._fd = -1
        await trio.lowlevel.checkpoint()

    if hasattr(select, "epoll"):

        def channel(self) -> SocketChannel:
            return SocketChannel(self.socket)

    def mark_closed(self) -> None:
        """Call this after closing `socket` directly: the system may reuse its descriptor."""
        self._fd = -1

    async def _closed(self) -> NoReturn:
        await trio.lowlevel.checkpoint()
        raise trio.ClosedResourceError("this stream was closed")

    @contextmanager
    def _one_sender(self) -> Iterator[None]:
        """Refuse a second sending task, as Trio's streams do, and turn an `OSError` into `trio.BrokenResourceError`."""
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        self._sending = True
        try:
            yield
        except OSError as error:  # for example, the system cannot watch more sockets
            raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
        finally:
            self._sending = False


def fast_stream(stream: trio.SocketStream) -> RealStream | trio.SocketStream:
    return stream if os.name == "nt" else RealStream(stream.socket)  # on Windows a socket is not a file descriptor
