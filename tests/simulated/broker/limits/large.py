"""Large tables and requests, and the check that no step grows with them."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from simulated.broker.harness import Client
from trmq.config import NamesrvConfig
from trmq.remoting import RemotingClient
from trmq.route import NameServer
from trmq.sim.disk import SimDisk
from trmq.sim.world import World
from trmq.wire.bodies.route import TopicConfig, TopicConfigSerializeWrapper


class Calls(trio.abc.Instrument):
    def __init__(self) -> None:
        self.now = self.most = 0

    def count(self, _frame: object, event: str, _value: object) -> None:
        self.now += event in ("call", "c_call")

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.now, self.most = 0, max(self.most, self.now)


@contextmanager
def short_steps(calls_max: int = 50_000) -> Iterator[None]:
    trio.lowlevel.add_instrument(calls := Calls())
    sys.setprofile(calls.count)
    try:
        yield
    finally:
        sys.setprofile(None)
        trio.lowlevel.remove_instrument(calls)
    assert max(calls.most, calls.now) < calls_max


@asynccontextmanager
async def name_server(world: World) -> AsyncIterator[tuple[NameServer, Client]]:
    async with trio.open_nursery() as nursery:
        server = NameServer(world.host("ns"), NamesrvConfig(bind_address="0.0.0.0"))
        await nursery.start(server.run)
        yield server, Client(await RemotingClient(world.host("x"), nursery).connection((world.host("ns").ip, 9876)), [], "x")
        nursery.cancel_scope.cancel()


def topics(count: int = 2) -> TopicConfigSerializeWrapper:
    return TopicConfigSerializeWrapper(topic_config_table={f"T{number}": TopicConfig(f"T{number}") for number in range(count)})


def who(name: str) -> dict[str, str]:
    return {"clusterName": "C", "brokerName": name, "brokerId": "0", "brokerAddr": f"{name}:1", "haServerAddr": "", "compressed": "false"}


class Reader(trio.abc.Instrument):
    """Counts the disk reads of requests on the event loop. It ignores the store's own tasks."""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk
        self.count = self._before = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._before = self.disk.struck["cold-read"]

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if not task.name.startswith("trmq.log."):
            self.count += self.disk.struck["cold-read"] - self._before
