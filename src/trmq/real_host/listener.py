"""Accepts TCP connections, and keeps descriptors free for files."""

from __future__ import annotations

import errno
import logging
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property

import trio

from .descriptors import RealDescriptors
from .limits import files_max, open_files_max
from .stream import fast_stream

logger = logging.getLogger("trmq")

ACCEPTED_AT_ONCE = 4
DESCRIPTOR_WAIT_S = 0.1


class RealListener(trio.abc.Listener[trio.abc.HalfCloseableStream]):
    """A listening socket whose connections are `RealStream`s.

    Trio accepts one connection per round of the event loop. Under load a round takes milliseconds, and new clients would queue up. So
    this listener accepts a few at a time.
    """

    def __init__(self, listening: trio.socket.SocketType, descriptors: RealDescriptors) -> None:
        self._descriptors = descriptors
        self.socket = listening
        self._descriptors_max = open_files_max() - files_max()
        """A connection whose descriptor has this number or a higher one is closed."""
        self._full = False
        """Descriptors have run short, and the warning has been logged."""
        self._plain = socket.fromfd(self.socket.fileno(), self.socket.family, self.socket.type)
        """A duplicate of the socket, for accepting without a checkpoint."""
        self._plain.setblocking(False)
        self._taken: deque[trio.SocketStream] = deque()
        """The connections that were accepted from the system, and that `accept` has not returned yet."""
        self.on_accept: Callable[[trio.abc.Stream], None] = lambda stream: None

    async def accept(self) -> trio.abc.HalfCloseableStream:
        """The next connection. A new connection is closed at once if only the descriptors reserved for files are left."""
        while True:
            if not self._taken:
                try:
                    self._taken.append(await self._next())
                except OSError as error:
                    self._descriptors.note_accept(succeeded=False)
                    if error.errno not in (errno.EMFILE, errno.ENFILE):
                        raise
                    if not self._full:
                        logger.warning("no file descriptor is free, so new connections wait: raise the limit (ulimit -n)")
                    self._full = True
                    await trio.sleep(DESCRIPTOR_WAIT_S)  # no event reports a free descriptor
                    continue
                self._take_more()
            stream = self._taken.popleft()
            has_room = stream.socket.fileno() < self._descriptors_max  # the system assigns the lowest free number
            # This holds also for a connection that is closed below. Too many connections are overload, which a new master would get too.
            self._descriptors.note_accept(succeeded=True)
            if has_room and not (self._descriptors.only_for_files and self._descriptors.are_short()):
                self._full = False
                self.on_accept(accepted := fast_stream(stream))
                return accepted
            await trio.aclose_forcefully(stream)
            if not self._full:  # one warning per flood
                logger.warning(
                    "%d connections and files are open: closing new connections; raise the limit (ulimit -n)", self._descriptors_max
                )
            self._full = True

    def close_and_take(self) -> list[trio.abc.Stream]:
        """See `host.close_and_take`."""
        self._take_more(socket.SOMAXCONN)
        self._plain.close()
        self.socket.close()
        streams: list[trio.abc.Stream] = [fast_stream(self._taken.popleft()) for _ in range(len(self._taken))]
        for stream in streams:
            self.on_accept(stream)
        return streams

    def detach(self) -> socket.socket:
        """End this listener, but not its port. The caller owns the returned socket, which does not block."""
        self.socket.close()
        return self._plain

    @cached_property
    def _listener(self) -> trio.SocketListener:
        return trio.SocketListener(self.socket)

    async def _next(self) -> trio.SocketStream:
        return await self._listener.accept()

    def _next_nowait(self) -> trio.SocketStream:
        return trio.SocketStream(trio.socket.from_stdlib_socket(self._plain.accept()[0]))

    def _take_more(self, count_max: int = ACCEPTED_AT_ONCE) -> None:
        """Accept waiting connections without blocking, until `_taken` has `count_max`."""
        with suppress(OSError):  # usually no client is waiting; `accept` reports real errors
            while len(self._taken) < count_max:
                self._taken.append(self._next_nowait())

    async def aclose(self) -> None:
        self._plain.close()
        for stream in self._taken:
            stream.socket.close()
        self.socket.close()
        await trio.lowlevel.checkpoint()
