"""Passes a descriptor to another process over a Unix socket. Windows has no such call."""

from __future__ import annotations

import socket
import sys

NOT_ON_WINDOWS = "trmq cannot pass a socket to another process on Windows, which cannot send a file descriptor over a socket"


def send_descriptor(channel: socket.socket, data: bytes, descriptor: int) -> None:
    if sys.platform == "win32":
        raise NotImplementedError(NOT_ON_WINDOWS)
    socket.send_fds(channel, [data], [descriptor])


def receive_descriptor(channel: socket.socket, size_max: int) -> tuple[bytes, list[int]]:
    """Receive the data and its descriptor. The list is empty if this process has no free descriptor to take it."""
    if sys.platform == "win32":
        raise NotImplementedError(NOT_ON_WINDOWS)
    return socket.recv_fds(channel, size_max, 1)[:2]
