"""The faults that a script aims exactly. The table's faults are made of them."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Protocol

import attrs
import trio

from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers import Header
from trmq.wire.headers.controller import ElectMaster
from trmq.wire.headers.replica import TransferMaster
from trmq_lab.testbed.cluster import Testbed
from trmq_lab.testbed.in_force import Fault, InForce
from trmq_lab.testbed.nodes import Stop
from trmq_lab.testbed.servers import Servers
from trmq_lab.testbed.settings import CONTROLLER_PORT
from trmq_specs.elections import HEALS_S
from trmq_specs.history import FaultsHealed


class Requests(Protocol):
    """What the faults need of a client."""

    async def ask(self, node: str, code: int, fields: Header | None, body: bytes = ..., port: int = ...) -> Command | None: ...
    def send_soon(self) -> None: ...


class ScriptedFaults:
    """Each fault ends by itself, or at `heal`. `struck` counts the table's faults that really struck."""

    def __init__(self, bed: Testbed, clients: Requests) -> None:
        self.bed = bed
        self.clients = clients
        self.rng = bed.world.rng("faults")
        self.in_force = InForce(bed)
        self.struck: Counter[str] = Counter()
        self.wiped: set[str] = set()
        self.waited_in_vain = False
        """The last wait for a whole cluster failed. A further fault, such as a restart, could hide the cause."""

    def heal(self) -> None:
        """End every fault."""
        bed = self.bed
        self.in_force.end_all()
        bed.heal()
        for node in bed.nodes:
            bed.world.hosts[node].disk.fuse = None
        bed.start(*bed.nodes)
        bed.note_for_all(FaultsHealed(trio.current_time()))

    async def mend(self) -> None:
        """If a broker has damaged files, end all other faults, and wait for the repair. A group that fails at that adds to `failures`."""
        for servers in [servers for servers in self.bed.groups.values() if servers.mending is not None]:
            self.heal()
            if not await servers.mended():
                self.bed.failures.append(f"the group {servers.name} has not mended itself (P-DMG-3): {servers.events[-2]}")

    async def make_whole(self) -> bool:
        await self.mend()
        self.heal()
        return await self.wait_until_whole(HEALS_S)

    async def wait_until_whole(self, within: float) -> bool:
        self.waited_in_vain = not await self.bed.whole(within)
        return not self.waited_in_vain

    def pause(self, node: str, seconds: float = inf) -> None:
        host = self.bed.world.hosts[node]
        host.pause()
        self.in_force.lasts(seconds, Fault("pause", (node,), host.resume))

    def cut(self, node: str, *others: str, seconds: float = inf, one_way: bool = False) -> None:
        """Cut the links from a node to these others, or to all other servers."""
        for other in others or [name for name in self.bed.nodes if name != node]:
            self.bed.cut(node, other, one_way=one_way)
            why = f"cut {'to' if one_way else 'from'} {other}"
            self.in_force.lasts(seconds, Fault(why, (node,), partial(self.bed.heal, node, other)))

    def fill_disk(self, node: str, seconds: float = inf, room: int = 0) -> None:
        self.bed.disk_full(node, room)
        self.in_force.lasts(seconds, Fault("disk-full", (node,), partial(self.bed.disk_free, node)))

    async def transfer(self, node: str) -> None:
        """Ask for this broker as the master of a group that elects, as an operator does."""
        servers = self.bed.group_of(node)
        ask = self.clients.ask
        if node not in servers.serving or (failover := servers.serving[node].failover) is None:
            return
        self.in_force.passes(node, "transfer")
        fields = ElectMaster("C", servers.name, failover.own_id, designate_elect=True)
        async with trio.open_nursery() as nursery:
            for controller in servers.controllers:
                nursery.start_soon(ask, controller, RequestCode.CONTROLLER_ELECT_MASTER, fields, b"", CONTROLLER_PORT)
            for master in () if servers.controllers else servers.masters():
                nursery.start_soon(ask, master, RequestCode.TRMQ_TRANSFER_MASTER, TransferMaster(failover.own_id))

    async def strike_alone(self, node: str, how: Stop, down_s: float) -> bool:
        """Strike a whole cluster, and wait until it is whole again. Returns False if it did not become whole, before or afterwards."""
        if not await self.make_whole():
            return False
        self.clients.send_soon()
        await trio.sleep(self.rng.random() * 4 * self.bed.plan.network_s)
        self.bed.crash(node, how, down_s, self.rng.choice(("none", None)))
        return await self.wait_until_whole(down_s + HEALS_S)


@attrs.frozen
class Strike:
    """One use of a fault of the table. Unless it is `aimed`, the fault may choose another node or come later."""

    faults: ScriptedFaults
    kind: str
    node: str
    seconds: float
    aimed: bool

    @property
    def bed(self) -> Testbed:
        return self.faults.bed

    @property
    def servers(self) -> Servers:
        return self.bed.group_of(self.node)

    @property
    def rng(self) -> random.Random:
        return self.faults.rng

    def lasts(self, why: str, undo: Callable[[], object]) -> None:
        self.faults.in_force.lasts(self.seconds, Fault(why, (self.node,), undo))
