"""Code as a user would write it, and a look at what a process holds. The tests run it here and in other processes."""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress

import trmq


async def round_trip(namesrv: str, body: bytes = b"hello") -> bytes:
    """Send a message, and return the first one of its topic."""
    async with trmq.connect(namesrv) as mq:
        async with mq.producer() as producer:
            await producer.send("orders", body)
        async with mq.consumer("orders", group="billing", from_where=trmq.FromWhere.FIRST) as consumer, await anext(consumer) as message:
            return message.body


def listens(address: str) -> bool:
    ip, _, port = address.rpartition(":")
    with socket.socket() as sock:
        return sock.connect_ex((ip, int(port))) == 0


def held() -> set[str]:
    """The threads, open files and sockets of this process. Trio's pool keeps idle threads for some seconds; they do not count."""
    found = {f"thread {each.ident} {each.name}" for each in threading.enumerate() if not each.name.startswith("Trio thread")}
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # the listing's own
            found.add(f"{fd} {os.readlink(f'/proc/self/fd/{fd}')}")
    return found
