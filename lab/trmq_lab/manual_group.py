"""The operator of a group without elections: starts its brokers in the right roles, and promotes a slave as the manual says."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from math import inf

import trio

from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_specs.history import LogSent, SendAnswered, SlaveConnected

PATIENCE_S = 20.0
"""The operator waits this long for a master to start."""


class ManualGroup:
    """One broker group of a `Cluster`."""

    def __init__(self, cluster: Cluster, name: str = "a") -> None:
        self.cluster = cluster
        self.name = name
        self.nodes = [f"{name}{number}" for number in range(cluster.groups[name] + 1)]
        self._replaced_at: dict[str, int] = {}
        """Each former master, with the length of the history when it was replaced."""

    @property
    def master(self) -> str:
        return self.cluster.masters[self.name]

    @property
    def slaves(self) -> list[str]:
        return [node for node in self.nodes if node != self.master]

    @property
    def running(self) -> list[str]:
        return [node for node in self.nodes if self.is_up(node)]

    @property
    def active(self) -> list[str]:
        """The running brokers that are not paused."""
        return [node for node in self.running if not self.cluster.world.hosts[node].paused]

    @property
    def stopped(self) -> list[str]:
        return [node for node in self.nodes if not self.is_up(node)]

    def is_up(self, node: str) -> bool:
        return node not in self.cluster.down

    def is_replaced(self, node: str) -> bool:
        """Whether this is a former master that has not followed a master since. Records that only it holds count as lost.

        When it has followed one, it is a slave like any other, and may hold the only copy of an acknowledged message.
        """
        if node not in self._replaced_at:
            return False
        since = self.cluster.events[self._replaced_at[node] :]
        sessions = {event.session for event in since if isinstance(event, SlaveConnected) and event.slave == node}
        return not any(isinstance(event, LogSent) and event.session in sessions for event in since)

    def longest_slave(self) -> str:
        """A slave that has lost its disk counts as empty."""
        logs = self.cluster.logs
        return max(self.slaves, key=lambda node: logs[node].end if node in logs else -1)

    def is_ahead(self, slave: str) -> bool:
        """Whether the slave has records that the master lacks."""
        logs = self.cluster.logs
        return logs[slave].common(logs[self.master]) < logs[slave].end

    def acknowledged_in(self, node: str) -> set[tuple[str, int]]:
        """The id and the end of each record in this broker's log that got SEND_OK."""
        answers = {(event.id, event.end) for event in self.cluster.events if isinstance(event, SendAnswered) and event.status == "OK"}
        return answers & {(record.id, record.phy_offset + record.size) for record in self.cluster.logs[node].records()}

    def has_caught_up(self, slave: str) -> bool:
        logs = self.cluster.logs
        return logs[slave].common(logs[self.master]) == logs[self.master].end

    def has_another_history(self, slave: str) -> bool:
        """Whether this former master still holds records that its successor lacks. Even if its log is the longest, it may lack messages."""
        logs = self.cluster.logs
        return self.is_replaced(slave) and slave in logs and (self.master not in logs or self.is_ahead(slave))

    def needs_repair(self) -> bool:
        """Whether a slave needs a new copy, or the master began with an empty disk and lacks the topic. All brokers must be up."""
        return any(map(self.is_ahead, self.slaves)) or self.cluster.brokers[self.master].topics.get(TOPIC) is None

    def is_whole(self) -> bool:
        """Whether all brokers run, and each slave has its master's log."""
        return self.active == self.nodes and not self.needs_repair() and all(map(self.has_caught_up, self.slaves))

    def may_promote(self) -> bool:
        """Whether the master is down, and a slave has its whole log."""
        return not self.is_up(self.master) and bool(self.slaves) and self.has_caught_up(self.longest_slave())

    async def start(self, node: str) -> None:
        """Start a broker that is down: the master as the master, any other as a slave with a free id.

        A master with an empty disk waits while a slave may have its messages. Then the longest slave is promoted.
        """
        if node != self.master:
            await self.cluster.start_broker(node, broker_id=next(self._free_ids(node)))
            return
        with trio.move_on_after(PATIENCE_S if self.slaves else inf):
            await self.cluster.start_broker(node, broker_id=0)
            return
        self.cluster.kill(node)
        await self.promote(self.longest_slave())
        await self.start(node)

    def _free_ids(self, node: str) -> Iterator[int]:
        taken = {self.cluster.roles[other] for other in self.nodes if other != node}
        return (id for id in count(1) if id not in taken)

    async def promote(self, node: str) -> None:
        """Restart a slave as the master. The old master must be down."""
        self.cluster.resume(node)
        if self.is_replaced(node) and not self.is_up(node):
            await self.start(node)  # if it started directly as the master, it would count as the replaced one
        if self.is_up(node):
            await self.cluster.close(node)
        self._replaced_at[self.master] = len(self.cluster.events)
        await self.cluster.start_broker(node, broker_id=0)

    async def start_all(self) -> None:
        for node in (self.master, *self.nodes):
            if not self.is_up(node):
                await self.start(node)

    async def promote_a_slave_that_is_ahead(self) -> None:
        """A master that lost power or its disk may lack acknowledged messages. Its slave then has the only copy. All brokers must be up.

        If that master has gone on with another slave, both logs have acknowledged messages, and the specification promises neither. The
        operator then keeps the master's, and copies the other slave again.
        """
        old = self.master
        held = {node: self.acknowledged_in(node) for node in self.nodes}
        ahead = [node for node in self.slaves if self.is_ahead(node) and held[node] >= held[old]]
        best = max(ahead, key=lambda node: (len(held[node]), self.cluster.logs[node].end), default=old)
        for node in self.slaves:
            if held[node] - held[best]:
                self.cluster.disk(node)
                await self.start(node)
        if best != old:
            await self.cluster.close(old)
            await self.promote(best)
            await self.start(old)
