"""Removes a broker from the name server's tables when its connection ends or its heartbeats stop.

Thousands of brokers may leave at once, each with thousands of topics. Then each round of the event loop removes only some of them.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import trio

from trmq.remoting import Connection
from trmq.runtime.signals import Signal
from trmq.wire.fastjson import Steps, step

from .registry import Registry
from .values import Notice

log = logging.getLogger(__name__)

LATE_S = 0.2


class LivenessWatch:
    """`tell` gets a notice for each group whose lowest member has changed. `run` must be running."""

    def __init__(self, registry: Registry, tell: Callable[[Iterable[Notice]], None]) -> None:
        self._registry = registry
        self._tell = tell
        self._wake = Signal()
        self._until = -math.inf
        self._ended: list[Connection] = []
        """Closed connections whose brokers are not all removed yet."""
        self._left: dict[str, Steps[None]] = {}
        self._unheard: set[Connection] = set()
        registry.later = self._take_step

    def _take_step(self, broker_name: str, steps: Steps[None]) -> None:
        if step(steps):
            self._left[broker_name] = steps
            self._wake.set()

    def ended(self, conn: Connection) -> None:
        """Remove the brokers that registered through `conn`: small ones at once, large ones in steps."""
        if self._registry.are_small(self._registry.links.get(conn, ())):
            self._forget(conn)
        if conn in self._registry.links:
            self._ended.append(conn)
            self._wake.set()

    @contextmanager
    def not_listening(self, conn: Connection) -> Iterator[None]:
        """Keep the brokers of `conn` alive while its request runs in steps, because their heartbeats wait behind that request."""
        self._unheard.add(conn)
        try:
            yield
        finally:
            self._unheard.discard(conn)

    def until(self, expiry: float) -> None:
        """Make the watch wake no later than `expiry`, when a broker may time out."""
        if expiry < self._until:
            self._wake.set()

    def _forget(self, conn: Connection) -> None:
        gone, notices = self._registry.link_lost(conn)
        for live in gone:
            log.info("broker %s at %s is gone: its connection ended", live.member.broker_name, live.member.address)
        self._tell(notices)

    async def run(self) -> None:
        """Remove each broker when it times out."""
        while True:
            self._wake.clear()
            while self._ended:
                await trio.lowlevel.checkpoint()
                self._forget(self._ended[-1])
                if self._ended[-1] not in self._registry.links:
                    self._ended.pop()
            while self._left:
                await trio.lowlevel.checkpoint()
                self._take_step(*self._left.popitem())
            expiry = self._registry.next_expiry()
            self._until = math.inf if expiry is None else expiry
            with trio.move_on_at(self._until):
                await self._wake.wait()
            if trio.current_time() > self._until + LATE_S:  # this process was paused, and heartbeats may wait in its sockets
                await trio.sleep(LATE_S)
            now = trio.current_time()
            for link in self._registry.links.keys() & self._unheard:
                for cluster, address in self._registry.links[link]:
                    self._registry.heartbeat(cluster, address, now)
            gone, notices = self._registry.expire(now)
            for live in gone:
                log.warning("broker %s at %s was silent for %g s: removed", live.member.broker_name, live.member.address, live.timeout)
                if isinstance(live.link, Connection):
                    live.link.close_soon("no heartbeat")
            self._tell(notices)
