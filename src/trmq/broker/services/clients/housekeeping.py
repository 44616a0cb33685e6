"""Cleans up after a closed connection: removes its group memberships and its held pulls.

Usually this is done at once. But a connection may have thousands of groups and 100,000 held pulls, and many connections may close together.
Then a task does the work in steps.

This module also closes connections that send no heartbeats, or whose `ConnectionHistory` is too large.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.offsets import OffsetTable
from trmq.remoting import Connection, close_by_turns
from trmq.runtime.signals import Signal

from .history import ConnectionHistory
from .holds import SuspendedPulls
from .notices import RebalanceNotifier
from .offset_watch import OffsetWatch
from .registry import Clients

AT_ONCE = 100
"""The number of groups, and of held pulls, that one step removes."""
CLIENT_SCAN_S = 10.0
HISTORIES_MAX = 2_000_000
"""The limit for the sum of `ConnectionHistory.size` over all connections. An entry takes a few hundred bytes."""


class ClientHousekeeping:
    """Removes the state of closed connections, and checks the open ones. `run` must be running to finish large clean-ups."""

    def __init__(
        self,
        clients: Clients[Connection],
        groups: GroupTable,
        offsets: OffsetTable,
        holds: SuspendedPulls[Connection],
        notices: RebalanceNotifier,
    ) -> None:
        self._clients = clients
        self._groups = groups
        self._offsets = offsets
        self._holds = holds
        self._notices = notices
        self.offset_watch = OffsetWatch(offsets, clients)
        self.histories: dict[Connection, ConnectionHistory] = {}
        """The history of each open connection."""
        self.on_scan: Callable[[], None] = lambda: None
        """Called every `CLIENT_SCAN_S`."""
        self._unfinished: list[Connection] = []
        self._work = Signal()

    def ended(self, conn: Connection) -> None:
        """Begin the clean-up after a closed connection: do the first step, and leave the rest to `run`."""
        self.histories.pop(conn, None)
        if not self._forget_some(conn):
            self._unfinished.append(conn)
            self._work.set()

    def _forget_some(self, conn: Connection) -> bool:
        """Do one step. Returns True if the clean-up is complete."""
        held = self._holds.drop(conn, AT_ONCE)
        for group in self._clients.drop(conn, AT_ONCE):
            config = self._groups.get(group)
            if config is None or config.notify_consumer_ids_changed_enable:
                self._notices.changed(group)
        return held < AT_ONCE and conn not in self._clients

    async def drop_holds(self) -> None:
        """Remove all holds that closed connections have left. A hold refers to its round, so the next round must not find it.

        There is no checkpoint unless a connection had more holds than one step removes.
        """
        for conn in list(self._unfinished):
            while self._holds.drop(conn, AT_ONCE):
                await trio.lowlevel.checkpoint()

    async def run(self) -> None:
        """Finish the clean-ups that need more than one step. Never returns."""
        while True:
            while self._unfinished:  # first, because the previous round may have left some
                await trio.lowlevel.checkpoint()
                if self._forget_some(self._unfinished[-1]):
                    self._unfinished.pop()
            await self._work.wait()

    async def watch(self) -> None:
        """Check heartbeats, memory limits and offsets at an interval, so that pulls do not have to. Never returns."""
        while True:
            await trio.sleep(CLIENT_SCAN_S)
            await close_by_turns(self._clients.silent(trio.current_time()), "no heartbeat")
            await close_by_turns(self._largest_histories(), "it has asked for too many different queues")
            self._offsets.pulled.limit(self._offsets.quota.count_max)
            self.on_scan()
            for _ in self.offset_watch.sample(trio.current_time()):
                await trio.lowlevel.checkpoint()

    def _largest_histories(self) -> list[Connection]:
        """The connections to close, largest history first, so that the rest fit `HISTORIES_MAX`."""
        over = sum(one.size for one in self.histories.values()) - HISTORIES_MAX
        found = []
        rest = sorted(self.histories, key=lambda conn: self.histories[conn].size) if over > 0 else []
        while over > 0:
            found.append(rest.pop())
            over -= self.histories[found[-1]].size
        return found
