"""Removes a broker from the name server's tables when its connection ends or its heartbeats stop.

Thousands of brokers may leave at once, each with thousands of topics. Then each turn of the event loop removes only some of them.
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
"""If the watch wakes this much too late, it waits this long for unread heartbeats before it removes brokers."""


class LivenessWatch:
    """Removes dead brokers from the registry, and runs the registry's long work in steps.

    `tell` gets a notice for each group whose lowest member has changed. A task must run `run`.
    """

    def __init__(self, registry: Registry, tell: Callable[[Iterable[Notice]], None]) -> None:
        self._registry = registry
        self._tell = tell
        self._wake = Signal()
        self._until = -math.inf
        """When `run` wakes next to look for silent brokers."""
        self._ended: list[Connection] = []
        """Closed connections whose brokers are not all removed yet."""
        self._left: dict[str, Steps[None]] = {}
        """Broker group -> the registry's unfinished work for it."""
        self._unheard: set[Connection] = set()
        """The connections that are in `not_listening`."""
        registry.later = self._take_step

    def _take_step(self, broker_name: str, steps: Steps[None]) -> None:
        """Run one step of the registry's work for a broker group, and leave the rest to `run`."""
        if step(steps):
            self._left[broker_name] = steps
            self._wake.set()

    def ended(self, conn: Connection) -> None:
        """Remove the brokers that registered through the closed `conn`: at once if they have few topics, or else in steps."""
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
        """Remove brokers of a closed connection, as many as fit into one step, and send the notices."""
        gone, notices = self._registry.link_lost(conn)
        for live in gone:
            log.info("broker %s at %s is gone: its connection ended", live.member.broker_name, live.member.address)
        self._tell(notices)

    async def run(self) -> None:
        """Remove each broker when it times out, and do the work that was left for later steps. Runs until cancelled."""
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
            # This process was paused, and heartbeats may wait in its sockets. Without this pause, brokers that are alive would be removed.
            if trio.current_time() > self._until + LATE_S:
                await trio.sleep(LATE_S)
            now = trio.current_time()
            # The heartbeats of these brokers wait behind a long request, so their silence does not count.
            for link in self._registry.links.keys() & self._unheard:
                for cluster, address in self._registry.links[link]:
                    self._registry.heartbeat(cluster, address, now)
            gone, notices = self._registry.expire(now)
            for live in gone:
                log.warning(
                    "broker %s at %s was silent for %g s: removed from the routes until it registers again",
                    live.member.broker_name,
                    live.member.address,
                    live.timeout,
                )
                if isinstance(live.link, Connection):
                    live.link.close_soon("no heartbeat")
            self._tell(notices)
