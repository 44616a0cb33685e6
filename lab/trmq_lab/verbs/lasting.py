"""Faults of a simulated cluster that last until they are mended."""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Literal

import trio

from trmq_lab.cluster import Cluster
from trmq_lab.testbed.in_force import Fault, InForce
from trmq_specs.ack import SPARES_S, ServedWithoutSlave
from trmq_specs.history import FaultsHealed, MessageHandled

Partition = Literal["cut", "one-way", "reset", "slow"]
"""Bytes wait in both directions; they wait in one; the connections break and no new one opens; each piece takes `SLOW_LINK_S`."""
Hindrance = Literal["pause", "write-fails", "slow-disk", "sync-fails"]
Lasting = Literal["dead", "cut off", "paused", "slow"]
SLOW_LINK_S = 0.5
SLOW_SYNC_S = 4.0
DELIVERIES = 3


class LastingFaults:
    """The history learns that the faults are healed when the last one is mended. Mending a disk ends all faults of that disk."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._in_force = InForce(cluster)

    def partition(self, source: str, target: str, how: Partition) -> Fault:
        cluster = self._cluster
        link = (source, target)
        if how == "slow":
            fault = Fault("slow", link, partial(cluster.slow.pop, link, None), renew=partial(cluster.slow.update, {link: SLOW_LINK_S}))
        else:
            fault = Fault("cut", link, partial(cluster.heal, *link), renew=partial(cluster.cut, *link, one_way=how == "one-way"))
        fault.renew()
        if how == "reset":
            cluster.world.net.reset(*link)
        return self._in_force.begin(fault)

    def hinder(self, node: str, how: Hindrance) -> Fault:
        cluster = self._cluster
        if how == "pause":
            cluster.pause(node)
            return self._in_force.begin(Fault(how, (), partial(self._resume, node)))  # a pause has events of its own
        if how == "slow-disk":
            cluster.slow_disk(node, SLOW_SYNC_S)
        elif how == "write-fails":
            cluster.writes_fail(node)
        else:
            cluster.sync_fails(node)
        return self._in_force.begin(Fault(how, (node,), partial(self._repair_disk, node)))

    async def outlast(self, slave: str, fault: Lasting) -> None:
        """Give this slave a fault, and send until a consumer has got some messages with SEND_OK (P-ACK-17).

        Only then does the fault end. A dead slave stays down.
        """
        cluster = self._cluster
        if not cluster.clients.consuming:
            await cluster.nursery.start(cluster.clients.consume, "consumer")
        if fault == "dead":
            cluster.kill(slave)
        elif fault == "paused":
            self.hinder(slave, "pause")
        else:
            for master in cluster.masters.values():
                self.partition(slave, master, "cut" if fault == "cut off" else "slow")
        began = trio.current_time()
        with trio.move_on_after(SPARES_S) as patience:
            await self._send_until_delivered()
        cluster.note(ServedWithoutSlave(slave, fault, inf if patience.cancelled_caught else trio.current_time() - began))
        self.mend_all()

    async def _send_until_delivered(self) -> None:
        cluster = self._cluster
        first_event = len(cluster.events)
        acknowledged = set[str]()
        delivered = set[str]()
        while len(acknowledged & delivered) < DELIVERIES:
            with trio.CancelScope(shield=True):  # each send must have an outcome in the history
                id = await cluster.clients.send()
            if cluster.clients.outcomes[id].status == "OK":
                acknowledged.add(id)
            await trio.sleep(1)
            delivered = {one.id for one in cluster.events[first_event:] if isinstance(one, MessageHandled)}

    def _resume(self, node: str) -> None:
        if self._cluster.world.hosts[node].paused:  # a crash or a promotion also ends a pause
            self._cluster.resume(node)

    def _repair_disk(self, node: str) -> None:
        """A slow disk stays slow over a restart, so this repairs the disk of a node that is down too."""
        self._cluster.quick_disk(node)
        self._cluster.writes_work(node)

    @property
    def are_mended(self) -> bool:
        return not self._in_force.faults

    def mend(self, fault: Fault) -> None:
        self._in_force.end(fault)
        if not self._in_force.faults:
            self._cluster.note(FaultsHealed(trio.current_time()))

    def mend_all(self) -> None:
        while self._in_force.faults:
            self.mend(self._in_force.faults[-1])
