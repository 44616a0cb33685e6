"""Keeps a forked child from holding the connections of its parent, and from waiting for its parent's threads.

A broker drops a member when its connection ends. A child's copy of the socket would keep a killed parent in its group.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from weakref import WeakSet

import trio

from .locks import forget_locks

RECONNECTS_MAX = 3
"""A process that forks without a pause must still get a connection."""
_fork_events = 0
"""A counter that grows before and after each fork."""
_sockets: WeakSet[trio.socket.SocketType] = WeakSet()
"""The outgoing connections, which a child must not keep open."""
_pid = os.getpid()
"""The process to which the state of this package belongs."""


def notice_fork() -> None:
    """Do the work of Python's hooks after a fork in C code, such as uWSGI's, which runs none.

    The parent's sockets stay: the C code may have closed them, and their numbers may name other files by now.
    """
    global _pid
    if _pid != os.getpid():
        _pid = os.getpid()
        _sockets.clear()
        forget_locks()
        # Trio would give the next job to an idle thread of the parent. It has no public call for this.
        cache = getattr(sys.modules.get("trio._core._thread_cache"), "THREAD_CACHE", None)
        getattr(cache, "_idle_workers", {}).clear()


async def keep_from_children(connect: Callable[[], Awaitable[trio.SocketStream]]) -> trio.SocketStream:
    """Call `connect`, and register the socket, so that each child that is forked later drops its copy.

    A socket can be registered only when it is connected. A child that was forked during the connect keeps its copy, so that connection is
    replaced.
    """
    reconnects = 0
    while True:
        before = _fork_events
        stream = await connect()
        _sockets.add(stream.socket)
        if before == _fork_events or reconnects == RECONNECTS_MAX:
            return stream
        reconnects += 1
        with stream.socket, suppress(OSError):
            stream.socket.shutdown(socket.SHUT_RDWR)  # unlike `close`, this also ends the child's copy


def _count_fork_event() -> None:
    global _fork_events
    _fork_events += 1


def _let_go() -> None:
    """In the child: point each inherited socket at the null device. Closing it would free a number that the socket object still knows.

    The parent's `epoll` is shared, but it knows a socket by its open file. So nothing that the child does later can unregister one.
    """
    global _pid
    _pid = os.getpid()
    if descriptors := [fd for sock in _sockets if (fd := sock.fileno()) >= 0]:
        first, *others = descriptors
        os.close(first)  # the process may have no free descriptor
        null = os.open(os.devnull, os.O_RDONLY)
        for fd in others if null == first else descriptors:
            os.dup2(null, fd, inheritable=False)
        if null != first:
            os.close(null)
    _sockets.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_count_fork_event, after_in_parent=_count_fork_event, after_in_child=_let_go)
