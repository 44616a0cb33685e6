"""Faults of a simulated cluster that last until they are mended."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Literal

import attrs
import trio

from trmq_lab.cluster import Cluster
from trmq_specs.history import FaultBegan, FaultsHealed

Partition = Literal["cut", "one-way", "reset", "slow"]
"""Bytes wait in both directions; they wait in one; the connections break and no new one opens; each piece takes `SLOW_LINK_S`."""
Hindrance = Literal["pause", "write-fails", "slow-disk", "sync-fails"]
SLOW_LINK_S, SLOW_SYNC_S = 0.5, 4.0


@attrs.frozen(eq=False)
class Fault:
    end: Callable[[], object]
    renew: Callable[[], object] = lambda: None


class LastingFaults:
    """The history learns that the faults are healed when the last one is mended. Mending a disk ends all faults of that disk."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._in_force: list[Fault] = []

    def partition(self, source: str, target: str, how: Partition) -> Fault:
        cluster, link = self._cluster, (source, target)
        if how == "slow":
            fault = Fault(end=partial(cluster.slow.pop, link, None), renew=partial(cluster.slow.update, {link: SLOW_LINK_S}))
        else:
            fault = Fault(end=partial(cluster.heal, *link), renew=partial(cluster.cut, *link, one_way=how == "one-way"))
        fault.renew()
        if how == "reset":
            cluster.world.net.reset(*link)
        return self._begin(fault, "slow" if how == "slow" else "cut", link)

    def hinder(self, node: str, how: Hindrance) -> Fault:
        cluster = self._cluster
        if how == "pause":
            cluster.pause(node)
            return self._begin(Fault(partial(self._resume, node)), how, ())  # a pause has events of its own
        if how == "slow-disk":
            cluster.world.host(node).disk.latency = lambda op, path: SLOW_SYNC_S if op == "sync" else 0.0
        elif how == "write-fails":
            cluster.writes_fail(node)
        else:
            cluster.sync_fails(node)
        return self._begin(Fault(partial(self._repair_disk, node)), how, (node,))

    def _resume(self, node: str) -> None:
        if self._cluster.world.hosts[node].paused:  # a crash or a promotion also ends a pause
            self._cluster.resume(node)

    def _repair_disk(self, node: str) -> None:
        """A slow disk stays slow over a restart, so this repairs the disk of a node that is down too."""
        disk = self._cluster.world.hosts[node].next_disk
        disk.latency = 0.0
        disk._faults.clear()

    def mend(self, fault: Fault) -> None:
        self._in_force.remove(fault)
        fault.end()
        for other in self._in_force:  # two partitions may share a link
            other.renew()
        if not self._in_force:
            self._cluster.note(FaultsHealed(trio.current_time()))

    def mend_all(self) -> None:
        while self._in_force:
            self.mend(self._in_force[-1])

    def _begin(self, fault: Fault, why: str, places: tuple[str, ...]) -> Fault:
        for place in places:
            self._cluster.note(FaultBegan(place, why, trio.current_time()))
        self._in_force.append(fault)
        return fault
