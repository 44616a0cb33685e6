"""A network namespace without any link, in which only some mapped ports lead outside, as with `docker run -p`. It needs no root."""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress

from process.rig.ports import LOOPBACK

from .network import ENV, UNSHARE

OUTER_IP = "127.0.0.9"
INSIDE = """
import socket, subprocess, sys
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
parent, listeners = socket.socket(fileno=0), [socket.create_server((sys.argv[1], int(port))) for port in sys.argv[2:]]
socket.send_fds(parent, [b"."], [listener.fileno() for listener in listeners])
parent.recv(1)
"""
"""It opens the listeners and hands them out. The namespace lives until its parent closes the socket."""


@contextmanager
def mapped(ports: Mapping[int, int]) -> Iterator[list[str]]:
    """`ports` maps those of OUTER_IP in the namespace to those of this machine. Yields the words that run a command there."""
    ours, theirs = socket.socketpair()
    with ExitStack() as stack, theirs:
        holder = stack.enter_context(
            subprocess.Popen([*UNSHARE, sys.executable, "-c", INSIDE, OUTER_IP, *map(str, ports)], stdin=theirs, env=ENV)
        )
        stack.enter_context(ours).settimeout(60)
        for fd, port in zip(socket.recv_fds(ours, 1, len(ports))[1], ports.values(), strict=True):
            listener = stack.enter_context(socket.socket(fileno=fd))
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
            threading.Thread(target=_accept, args=(listener, port), daemon=True).start()
        yield ["nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials"]


def _accept(listener: socket.socket, port: int) -> None:
    with suppress(OSError):
        while True:
            threading.Thread(target=_forward, args=(listener.accept()[0], port), daemon=True).start()


def _forward(client: socket.socket, port: int) -> None:
    with client, suppress(OSError), socket.create_connection((LOOPBACK, port)) as server:
        back = threading.Thread(target=_copy, args=(server, client), daemon=True)
        back.start()
        _copy(client, server)
        back.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
