"""The faults of a run: their moments, their targets, and their ends. Unless the plan is reckless, the group must survive them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from trmq.wire.codes import RequestCode
from trmq.wire.headers.controller import ElectMaster
from trmq.wire.headers.replica import TransferMaster
from trmq_lab.coverage_goals import SHELL_MOMENTS
from trmq_lab.elections.clients import Clients
from trmq_lab.elections.plan import NEARLY_FULL, UNREADABLE
from trmq_lab.elections.servers import CONTROLLER_PORT, GROUP, Servers, Stop
from trmq_specs.elections import HEALS_S
from trmq_specs.history import FaultBegan, FaultsHealed

LASTS_S = (0.0, 0.05, 0.3, 1.2, 2.5, 2.5, 4.0)
REBOOT_S = 5.0
HOUR_MS = 3_600_000


class Faults:
    """Each fault ends by itself, or at `heal`."""

    def __init__(self, servers: Servers, clients: Clients) -> None:
        self._servers, self._clients, self._plan = servers, clients, servers.plan
        self._hosts, self._net = servers.world.hosts, servers.world.net
        self._rng = servers.world.rng("faults")
        self._ends: list[Callable[[], object]] = []
        self._wiped: set[str] = set()

    async def run(self) -> None:
        for _ in range(self._plan.faults):
            node = await self._moment()
            kind = self._rng.choice(self._plan.kinds)
            await self._strike(kind, node if node and self._rng.random() < 0.6 else self._target(), self._rng.choice(LASTS_S))
        await trio.sleep(self._rng.choice((0.0, 0.5, 2.5)))

    def heal(self) -> None:
        """End every fault."""
        while self._ends:
            self._ends.pop()()
        self._net.heal()
        for name in self._servers.nodes:
            self._hosts[name].disk.fuse = None
        self._servers.start(*self._servers.nodes)
        self._servers.events.append(FaultsHealed(trio.current_time()))

    async def _moment(self) -> str | None:
        """Wait for a random time, or for a step of a failover. Returns the node of that step."""
        servers, rng, found = self._servers, self._rng, list[str]()
        wanted = rng.sample(SHELL_MOMENTS, rng.choice((0, 2, 3)))

        def seen(moment: str, node: str) -> None:
            if moment in wanted and not found:
                found.append(node)
                servers.sometimes[f"a fault during {moment}"] += 1
                waiting.cancel()

        servers.on_moment = seen
        with trio.move_on_after(2.5 if wanted else rng.choice((0.0, 0.02, 0.3, 1.5))) as waiting:
            await trio.sleep_forever()
        servers.on_moment = lambda moment, node: None
        self._clients.send_soon()
        await trio.sleep(rng.random() * rng.choice((0, 1, 3, 8)) * rng.choice((self._plan.network_s, self._plan.disk_s)))
        return found[0] if found else None

    def _target(self) -> str:
        servers, dice = self._servers, self._rng.random()
        return self._rng.choice((dice < 0.5 and servers.masters()[:1]) or (servers.brokers if dice < 0.75 else servers.nodes))

    async def _strike(self, kind: str, node: str, lasts_s: float) -> None:
        servers = self._servers
        if kind in ("kill", "power", "blackout", "disk"):
            await self._crash(kind, node, lasts_s)
        elif kind == "stop" and node in servers.serving:
            servers.stop(node, lasts_s)
        elif kind == "transfer":
            servers.nursery.start_soon(self.transfer, self._rng.choice(servers.brokers))
        elif kind == "pause" and not self._hosts[node].dead:
            self.pause(node, lasts_s)
        elif kind in ("isolate", "cut", "split"):
            self._partition(kind, node, lasts_s)
        elif kind == "reset":
            self._note(node, kind)
            for other in self._rng.sample([*servers.nodes, "client"], self._rng.choice((1, 3))):
                self._net.reset(node, other)
        elif kind == "jump":
            clock = self._hosts[node].clock
            clock.skew_ms = self._rng.choice((-HOUR_MS, HOUR_MS))
            self._lasts(node, kind, lasts_s, partial(setattr, clock, "skew_ms", 0))
        elif kind == "full" and node in servers.brokers:
            self.fill_disk(node, lasts_s, self._rng.choice((0, 300, 5000)))
        elif kind == NEARLY_FULL and (slaves := [name for name, broker in servers.serving.items() if broker.is_slave]):
            slave = node if node in slaves else self._rng.choice(slaves)
            self.fill_disk(slave, lasts_s, room=self._hosts[slave].disk.used // 7)
        elif kind == UNREADABLE:
            await self._fail_reads(node, lasts_s)

    def _note(self, node: str, why: str) -> None:
        self._servers.events.append(FaultBegan(node, why, trio.current_time()))

    def _lasts(self, node: str, why: str, seconds: float, end: Callable[[], object]) -> None:
        async def end_later() -> None:
            await trio.sleep(seconds)
            if end in self._ends:
                self._ends.remove(end)
                end()

        self._note(node, why)
        self._ends.append(end)
        self._servers.nursery.start_soon(end_later)

    # --- faults that keep all data

    def pause(self, node: str, seconds: float = float("inf")) -> None:
        self._hosts[node].pause()
        self._lasts(node, "pause", seconds, self._hosts[node].resume)

    def cut(self, node: str, *others: str, seconds: float = float("inf"), one_way: bool = False) -> None:
        """Cut the links from a node to these others, or to all other servers."""
        for other in others or [name for name in self._servers.nodes if name != node]:
            self._net.cut(node, other, one_way=one_way)
            self._lasts(node, f"cut {'to' if one_way else 'from'} {other}", seconds, partial(self._net.heal, node, other))

    def _partition(self, kind: str, node: str, seconds: float) -> None:
        servers, rng = self._servers, self._rng
        if kind == "split":
            side = rng.sample(servers.nodes, len(servers.nodes) // 2)
            links = [(one, other) for one in side for other in servers.nodes if other not in side]
        else:
            choices = (servers.nodes, servers.brokers, servers.controllers or servers.nodes)
            others = rng.choice(choices) if kind == "isolate" else [rng.choice(servers.nodes)]
            links = [(node, other) for other in others if other != node]
        one_way, inward = rng.random() < 0.3, rng.random() < 0.5
        for link in links:
            self.cut(*(link[::-1] if inward else link), seconds=seconds, one_way=one_way)

    def fill_disk(self, node: str, seconds: float = float("inf"), room: int = 0) -> None:
        disk = self._hosts[node].next_disk
        disk.capacity = disk.used + room
        self._lasts(node, "disk-full", seconds, lambda: setattr(self._hosts[node].next_disk, "capacity", None))

    async def _fail_reads(self, node: str, seconds: float) -> None:
        """Strike this node, or a new master just before it derives its state from the log."""
        servers, folders = self._servers, self._rng.choice((("commitlog/",), ("consumequeue/",), ("commitlog/", "consumequeue/")))
        struck = trio.Event()

        def spoil(name: str) -> None:
            if not struck.is_set():
                struck.set()
                disk = self._hosts[name].next_disk
                for path in disk.paths():
                    if path.startswith(folders):
                        disk.spoil(path, 0, 1 << 40)
                self._lasts(name, UNREADABLE, seconds, lambda: self._hosts[name].next_disk.heal())

        if self._rng.random() < 0.5 and (masters := servers.masters()):
            servers.before_master = spoil
            servers.crash(masters[0], "kill", self._rng.choice(LASTS_S))
            with trio.move_on_after(HEALS_S):
                await struck.wait()
        spoil(node)

    async def transfer(self, node: str) -> None:
        """Ask for this broker as the master, as an operator does."""
        servers, ask = self._servers, self._clients.ask
        if node not in servers.serving or (failover := servers.serving[node].failover) is None:
            return
        self._note(node, "transfer")
        fields = ElectMaster("C", GROUP, failover.own_id, designate_elect=True)
        async with trio.open_nursery() as nursery:
            for controller in servers.controllers:
                nursery.start_soon(ask, controller, RequestCode.CONTROLLER_ELECT_MASTER, fields, b"", CONTROLLER_PORT)
            for master in () if servers.controllers else servers.masters():
                nursery.start_soon(ask, master, RequestCode.TRMQ_TRANSFER_MASTER, TransferMaster(failover.own_id))

    # --- crashes

    async def _crash(self, kind: str, node: str, down_s: float) -> None:
        servers, plan, rng = self._servers, self._plan, self._rng
        how: Stop = "kill" if kind == "kill" else "disk" if kind == "disk" else rng.choice(("power", "os"))
        if how == "disk":
            await self._lose_disk(node, down_s)
        elif how != "kill" and not (plan.sync_flush or plan.reckless) and (node in servers.brokers or kind == "blackout"):
            await self.strike_alone(node, how, down_s if plan.controllers else REBOOT_S)
        elif kind == "blackout":
            for name in rng.choice((servers.nodes, servers.brokers, rng.sample(servers.brokers, 2))):
                servers.crash(name, how, down_s * rng.random(), rng.choice(("none", None)))
        elif rng.random() < 0.3 and not self._hosts[node].dead:
            self._crash_inside_a_write(node, how, down_s)
        else:
            servers.crash(node, how, down_s, rng.choice(("none", None)))

    def _crash_inside_a_write(self, node: str, how: Stop, down_s: float) -> None:
        host = self._hosts[node]

        async def crash() -> None:
            if not host.crashed:
                self._servers.sometimes["a crash inside a disk call"] += 1
                self._servers.crash(node, how, down_s)

        def died() -> None:
            if not host.dead:
                host.dead = True
                self._servers.nursery.start_soon(crash)

        host.disk.fuse, host.disk.on_death = self._rng.randrange(1, 12), died

    async def _lose_disk(self, node: str, down_s: float) -> None:
        """Of the voters and of the controllers, only one may be without its data."""
        servers = self._servers
        if self._plan.reckless or node in ("names", "proxy"):
            return
        if node in servers.controllers:
            if len(servers.controllers) > 1 and not self._wiped & set(servers.controllers):
                self._wiped.add(node)
                servers.crash(node, "disk", down_s)
        elif servers.controllers:
            await self.strike_alone(node, "disk", down_s)
        elif not self._wiped or await self._whole():
            self._wiped.add(node)
            servers.crash(node, "disk", down_s)

    async def strike_alone(self, node: str, how: Stop, down_s: float) -> bool:
        """Strike a whole group, and wait until it is whole again. Returns False if it did not become whole, before or afterwards."""
        if not await self._whole():
            return False
        self._clients.send_soon()
        await trio.sleep(self._rng.random() * 4 * self._plan.network_s)
        self._servers.crash(node, how, down_s, self._rng.choice(("none", None)))
        return await self._servers.whole(down_s + HEALS_S)

    async def _whole(self) -> bool:
        self.heal()
        return await self._servers.whole(HEALS_S)
