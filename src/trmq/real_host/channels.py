"""`host.Channel` for sockets. All share one `epoll` and one task: waking a task for each read would cost more than the read and the write
together.

Rejected: `os.splice`. It saves at most a tenth of the time of a read and a write, and a full socket would need a pipe of its own.
"""

from __future__ import annotations

import os
import select
import socket
import time
from collections import deque
from contextlib import suppress

import trio

from trmq.host import Receiver

from .epoll import ENDED, IN, OUT, new_epoll

EVENTS_MAX = 64

STEP_S = 0.001
"""While sockets are ready, other tasks get a turn after this time."""
LONG_STEP_S = 0.01
"""Replaces `STEP_S` if the copier has priority, and no task is waiting for its turn."""

NEXT_BYTES_S = 0.003
"""In such a long step, the copier blocks the event loop for up to this time to wait for the next bytes."""
_current: trio.lowlevel.RunVar[Copier] = trio.lowlevel.RunVar("trmq.copier")


class SocketChannel:
    """Implements `host.Channel` for a socket, which must stay open while the channel is used. The `Copier` calls `serve`."""

    def __init__(self, sock: trio.socket.SocketType) -> None:
        self.unsent = 0
        self.is_paused = False
        self._socket = sock
        self._fd = sock.fileno()
        self._copier = current_copier()
        self._pieces: deque[memoryview] = deque()
        """The written bytes that the socket has not taken yet. `unsent` is their total size."""
        self._receiver: Receiver | None = None
        """Set exactly while the socket is registered with the copier."""
        self._has_ended = self._cannot_write = False
        self._done = trio.Event()
        self._errors: list[Exception] = []

    async def run(self, receiver: Receiver) -> None:
        """Let the copier serve this channel until the connection breaks. Raises any error of `receiver` that is no `OSError`."""
        try:
            with suppress(OSError):  # for example, the system cannot watch more sockets
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # else a link stays if both peers lose power
                self._copier.epoll.register(self._fd, self._events())
                self._copier.channels[self._fd] = self
                self._receiver = receiver
                await self._done.wait()
        finally:
            self._stop()
        if self._errors:
            raise self._errors.pop()

    def _stop(self) -> None:
        if self._receiver is not None:
            self._receiver = None
            del self._copier.channels[self._fd]
            with suppress(OSError):
                self._copier.epoll.unregister(self._fd)
        self._cannot_write = True
        self._done.set()

    def write(self, data: bytes) -> None:
        sent = 0 if self.unsent else self._send(data)
        if sent < len(data):
            self._pieces.append(memoryview(data)[sent:])
            self.unsent += len(data) - sent
            self._watch()

    def _send(self, data: bytes | memoryview) -> int:
        """Write without waiting, and return the number of bytes taken. After a failed write, all data is dropped and counts as taken."""
        try:
            return len(data) if self._cannot_write else os.write(self._fd, data)
        except BlockingIOError:
            return 0
        except OSError:  # the peer's last bytes can still be read, and then `epoll` reports the end
            self._cannot_write = True
            return len(data)

    def resume(self) -> None:
        if self.is_paused:
            self.is_paused = False
            self._watch()

    def _events(self) -> int:
        return (0 if self.is_paused or self._has_ended else IN) | (OUT if self.unsent else 0)

    def _watch(self) -> None:
        """Tell `epoll` which events this channel needs now."""
        if self._receiver is not None:
            self._copier.epoll.modify(self._fd, self._events())

    def serve(self, ready: int) -> None:
        """Handle the `epoll` events `ready`: send what waits, and read once, at most as much as the receiver wants."""
        receiver = self._receiver
        assert receiver is not None
        try:
            if ready & OUT:
                self._send_rest()
                receiver.sent()
            if ready & IN:
                if not (size := receiver.wanted()):
                    self.is_paused = True
                    self._watch()
                    return
                if not (data := os.read(self._fd, size)):
                    self._has_ended = True
                    self._watch()
                receiver.received(data)
            elif ready & ENDED:
                self._stop()
        except BlockingIOError:  # a spurious wake-up
            pass
        except OSError:
            self._stop()
        except Exception as error:  # it belongs to the receiver's task, and not to the one that serves all channels
            self._errors.append(error)
            self._stop()

    def _send_rest(self) -> None:
        while self._pieces:
            piece = self._pieces.popleft()
            sent = self._send(piece)
            self.unsent -= sent
            if sent < len(piece):
                self._pieces.appendleft(piece[sent:])
                return
        self._watch()


class Copier:
    """Serves the channels of one event loop."""

    def __init__(self) -> None:
        self.epoll = new_epoll()
        self.channels: dict[int, SocketChannel] = {}
        self.has_priority = False
        """Set this in a process whose other tasks can wait some ms. The copier then waits a moment for the next bytes by itself, such as
        the answer to a request. That saves a round of the event loop, which costs several times a copy."""
        trio.lowlevel.spawn_system_task(self._run)

    async def _run(self) -> None:
        with self.epoll as epoll:
            while True:
                await trio.lowlevel.wait_readable(epoll.fileno())
                may_wait = self.has_priority and not trio.lowlevel.current_statistics().tasks_runnable
                step_s, wait_s = (LONG_STEP_S, NEXT_BYTES_S) if may_wait else (STEP_S, 0)
                until = time.monotonic() + step_s
                while time.monotonic() < until and (events := epoll.poll(wait_s, EVENTS_MAX)):
                    for fd, ready in events:
                        self.channels[fd].serve(ready)


def current_copier() -> Copier:
    """The copier of the current event loop."""
    try:
        return _current.get()
    except LookupError:
        _current.set(found := Copier())
        return found


def give_copying_priority() -> None:
    """See `Copier.has_priority`."""
    if hasattr(select, "epoll"):
        current_copier().has_priority = True
