"""Free ports on loopback."""

from __future__ import annotations

import os
import random
import socket
from itertools import cycle, islice

LOOPBACK = "127.0.0.1"


def _own_ports() -> list[int]:
    """This pytest worker's share of the ports between the servers' defaults and the ephemeral ones, which outgoing connections take."""
    worker, workers = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:]), int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    size = 18_000 // workers
    first = 12_000 + worker % workers * size
    start = first + random.SystemRandom().randrange(size)  # another run on this machine begins elsewhere
    return [*range(start, first + size), *range(first, start)]


_ports = cycle(_own_ports())
"""They are given out in turn, because an earlier one may not be bound yet: a slave binds its HA port only when it becomes the master."""


def free_port(above: int = 1) -> int:
    """A port with two free ones below it and `above` free ones above it. A broker on port p also takes p-2 (fast server) and p+1 (HA)."""
    while True:
        block = list(islice(_ports, 3 + above))
        has_wrapped = block != sorted(block)
        if not has_wrapped and all(map(is_free, block)):
            return block[2]


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def base_port(nodes: int) -> int:
    """A `--base-port` for `trmq dev`. Without one it probes the default ports, as `trmq demo` may do in another worker at that moment."""
    return free_port(above=10 * nodes)


def is_free(port: int) -> bool:
    with socket.socket() as s:
        try:
            s.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
