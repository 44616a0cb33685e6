"""Test rig: a broker group that elects its master, in a simulated world."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import trio

from simulated.broker.harness import Client
from simulated.broker.pair import Pair
from simulated.client.lab import ClusterRig
from simulated.controller.rig import start_controller
from trmq.broker.service import Broker
from trmq.common.record import decode_records
from trmq.common.store_layout import INVENTORY
from trmq.sim.world import World
from trmq.wire.codes import ResponseCode

MODES = ("vote", "controller")
OK = ResponseCode.SUCCESS


class Group:
    """Group "a". Its brokers are called "0", "1" and so on, and run on the hosts "broker-0", "broker-1"."""

    def __init__(self, lab: ClusterRig, mode: str, size: int, config: dict[str, Any], standbys: int = 0) -> None:
        self.lab, self.world, self.mode, self.config = lab, lab.world, mode, config
        self.controller = ""
        self.names = [str(number) for number in range(size)]
        self.peers = self.listed(self.names)
        self.standbys = [str(size + number) for number in range(standbys)]
        if standbys:
            self.config = {"standby_peers": self.listed(self.standbys)} | config

    def listed(self, names: Iterable[str]) -> str:
        return ";".join(f"n{name}-{self.world.host(f'broker-{name}').ip}:40911" for name in sorted(names))

    def keys(self, name: str) -> dict[str, Any]:
        if self.mode == "vote":
            return {"enable_dleger_commit_log": True, "dleger_peers": self.peers, "dleger_self_id": f"n{name}"}
        return {"enable_controller_mode": True, "controller_addr": self.controller}

    async def start(self, name: str, **config: Any) -> Broker:
        return await self.lab.start_broker(name, **({"broker_name": "a"} | self.keys(name) | self.config | config))

    def __getitem__(self, name: str) -> Broker:
        return self.lab.brokers[name]

    def crash(self, name: str, how: Any = "kill", **options: Any) -> None:
        self.lab.nodes.halt(f"broker-{name}", how, **options)
        del self.lab.brokers[name]

    def forget(self, name: str, path: str) -> None:
        """Do as `trmq store forget` does. A file that is only removed would count as damage, and come back."""
        disk = self.world.host(f"broker-{name}").disk
        disk.remove(INVENTORY)
        disk.remove(path)

    def cut(self, name: str, *others: str) -> None:
        """Cut a broker off from these hosts, or from all other servers."""
        for other in others or [host for host in self.world.hosts if host not in (f"broker-{name}", "client")]:
            self.lab.nodes.cut(f"broker-{name}", other)

    def others(self, name: str) -> list[str]:
        return [other for other in self.names if other != name]

    async def master(self, but: str | None = None, within: float = 10.0) -> str:
        """Wait until a broker serves as the master, a slave counts for its sends, and it has committed what it inherited."""

        def has_slave(broker: Broker) -> bool:
            alone = self.mode == "controller" and len(broker.failover.serving.rule.members) == 1
            return broker.round.replication.policy.size() > 1 and broker.round.replication.replicas.connected > 0 and not alone

        def found() -> list[str]:
            brokers = [(name, broker) for name, broker in self.lab.brokers.items() if name != but and not broker.is_slave]
            return [name for name, broker in brokers if has_slave(broker) and broker.opened.replica.may_serve_reads]

        await until(lambda: bool(found()), within)
        return found()[0]

    async def begin_a_failing_transfer(self, master: str) -> None:
        """Under a vote, the master's log then pauses for a second."""
        away = self.others(master)[0]
        self.cut(away)
        await self[master].failover.elector.transfer(int(away) + 1)
        await trio.sleep(0.05)

    async def client(self, name: str) -> Client:
        return await Pair(self.lab).client(name)

    async def send(self, name: str, *bodies: bytes) -> list[int]:
        """The response codes."""
        client = await self.client(name)
        return [(await client.send("T", body)).code for body in bodies]

    async def read(self, name: str) -> list[bytes]:
        """The bodies that a consumer gets from queue 0."""
        answer = await (await self.client(name)).pull(suspend_timeout_millis=0)
        return [bytes(message.body) for message in decode_records(answer.body)] if answer.code == OK else []

    def log(self, name: str) -> bytes:
        log = self[name].store.log
        return bytes(log.read(0, log.max_phy) or b"") if log.max_phy else b""

    async def settled(self) -> None:
        """Wait until all running brokers have the same log, and may show all of it."""
        brokers = self.lab.brokers
        await until(lambda: len({self.log(name) for name in brokers}) == 1 and sum(not b.is_slave for b in brokers.values()) == 1, 30)
        await trio.sleep(1)


async def until(condition: Callable[[], bool], within: float) -> None:
    """Simulated time only."""
    with trio.fail_after(within):
        while not condition():
            await trio.sleep(0.01)


@contextmanager
def damaging(slave: Broker, then: Callable[[], object]) -> Iterator[None]:
    """The disk damages the next record that the slave copies. `then` must keep its commit from the slave, which delays the dispatch."""
    at = slave.store.max_phy

    def flip(_end: int) -> None:
        slave.host.disk.flip(f"commitlog/{0:020d}", at + 5)
        slave.store.log.blocks.last_write = -1, b""
        then()

    with slave.opened.store_service.written.watching(flip):
        yield


@asynccontextmanager
async def group(mode: str, size: int = 3, seed: int = 1, *, start: bool = True, standbys: int = 0, **config: Any) -> AsyncIterator[Group]:
    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(seed), nursery)
        await lab.start_names()
        made = Group(lab, mode, size, config, standbys)
        if mode == "controller":
            made.controller = await start_controller(lab.world, nursery)
        for name in made.names + made.standbys if start else ():
            await made.start(name)
        yield made
        nursery.cancel_scope.cancel()
