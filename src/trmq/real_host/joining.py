"""Copies bytes between pairs of sockets, for the proxy. All pairs share one `epoll` and one task: waking a task for each read would cost
more than the read and the write together.

Bytes that a full socket does not take are kept, and nothing more is read for it meanwhile. So a slow side slows the other.

Rejected: `os.splice`. It saves at most a tenth of the time of a read and a write, and a full socket would need a pipe of its own.
"""

from __future__ import annotations

import os
import select
import socket
import time
from collections.abc import Callable
from contextlib import suppress

import attrs
import trio

READ_BYTES, SMALL_READ_BYTES = 64 * 1024, 4 * 1024
KEPT_BYTES_HIGH = 64 << 20
"""While full sockets make the process keep more than this, reads are small."""
EVENTS_MAX = 64
STEP_S, LONG_STEP_S = 0.001, 0.003
"""While sockets are ready, other tasks get a turn after this time.

The second applies if the copier has priority, and no task is waiting for its turn."""
NEXT_BYTES_S = 0.001
_current: trio.lowlevel.RunVar[Copier] = trio.lowlevel.RunVar("trmq.copier")


@attrs.define(eq=False)
class _End:
    socket: trio.socket.SocketType
    fd: int
    done: trio.Event
    is_client: bool
    on_sent: Callable[[bytes], None] | None = None
    other: _End = attrs.field(init=False)
    unsent: bytes = b""
    """What this socket has not taken yet."""
    ended: bool = False
    """Its peer sends no more."""


class Copier:
    """The joined sockets of one event loop."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._ends: dict[int, _End] = {}
        self._kept_bytes = 0
        self.has_priority = False
        """Set this in a process whose other tasks can wait some ms. The copier then waits a moment for the next bytes by itself, such as
        the answer to a request. That saves a round of the event loop, which costs several times a copy."""
        trio.lowlevel.spawn_system_task(self._run)

    async def join(
        self, client: trio.socket.SocketType, broker: trio.socket.SocketType, on_answers: Callable[[bytes], None] | None
    ) -> None:
        """See `relay.copying.copy_both_ways`. The sockets must stay open until this returns."""
        done = trio.Event()
        one = _End(client, client.fileno(), done, is_client=True, on_sent=on_answers)
        other = _End(broker, broker.fileno(), done, is_client=False)
        one.other, other.other = other, one
        try:
            for end in (one, other):
                end.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # else a link stays if both peers lose power
                self._epoll.register(end.fd, select.EPOLLIN)
                self._ends[end.fd] = end
            await done.wait()
        except OSError as error:  # for example, the system cannot watch more sockets
            raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
        finally:
            self._remove(one)
            del one.other, other.other  # a server's collector does not free old cycles

    def _remove(self, one: _End) -> None:
        for end in (one, one.other):
            if self._ends.get(end.fd) is end:
                del self._ends[end.fd]
                self._kept_bytes -= len(end.unsent)
                with suppress(OSError):
                    self._epoll.unregister(end.fd)
        one.done.set()

    async def _run(self) -> None:
        with self._epoll as epoll:
            while True:
                await trio.lowlevel.wait_readable(epoll.fileno())
                may_wait = self.has_priority and not trio.lowlevel.current_statistics().tasks_runnable
                step_s, wait_s = (LONG_STEP_S, NEXT_BYTES_S) if may_wait else (STEP_S, 0)
                until = time.monotonic() + step_s
                while events := epoll.poll(wait_s, EVENTS_MAX):
                    self._serve(events)
                    if time.monotonic() > until:
                        break

    def _serve(self, events: list[tuple[int, int]]) -> None:
        for fd, ready in events:
            if (end := self._ends.get(fd)) is None:  # an earlier event of this list has ended its pair
                continue
            try:
                if ready & select.EPOLLOUT:
                    self._keep(end, _write(end, end.unsent))
                if ready & select.EPOLLIN and not end.other.unsent:
                    self._pass_on(end)
                elif ready & (select.EPOLLERR | select.EPOLLHUP):
                    self._remove(end)
            except BlockingIOError:  # a spurious wake-up
                continue
            except OSError:
                self._remove(end)

    def _pass_on(self, source: _End) -> None:
        sink = source.other
        if data := os.read(source.fd, READ_BYTES if self._kept_bytes < KEPT_BYTES_HIGH else SMALL_READ_BYTES):
            if unsent := _write(sink, data):
                self._keep(sink, unsent)
        elif source.is_client:
            source.ended = True
            sink.socket.shutdown(socket.SHUT_WR)
            self._watch(source)
        else:
            self._remove(source)

    def _keep(self, sink: _End, unsent: bytes) -> None:
        self._kept_bytes += len(unsent) - len(sink.unsent)
        sink.unsent = unsent
        self._watch(sink)
        self._watch(sink.other)

    def _watch(self, end: _End) -> None:
        reads = not end.ended and not end.other.unsent
        self._epoll.modify(end.fd, (select.EPOLLIN if reads else 0) | (select.EPOLLOUT if end.unsent else 0))


def _write(sink: _End, data: bytes) -> bytes:
    """Returns what the socket does not take."""
    try:
        sent = os.write(sink.fd, data)
    except BlockingIOError:
        return data
    if sink.on_sent is not None:
        sink.on_sent(data[:sent])
    return data[sent:]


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
