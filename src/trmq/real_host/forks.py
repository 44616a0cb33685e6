"""Keeps a forked child from holding the connections of its parent.

A broker drops a member when its connection ends. A child's copy of the socket would keep a killed parent in its group.
"""

from __future__ import annotations

import os
from weakref import WeakSet

import trio

_sockets: WeakSet[trio.socket.SocketType] = WeakSet()


def keep_from_children(stream: trio.SocketStream) -> trio.SocketStream:
    _sockets.add(stream.socket)
    return stream


def _let_go() -> None:
    """In the child: point each copy at the null device. Closing it would free a number that the socket object still knows.

    The parent's `epoll` is shared, but it knows a socket by its open file. So nothing that the child does later can unregister one.
    """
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
    os.register_at_fork(after_in_child=_let_go)
