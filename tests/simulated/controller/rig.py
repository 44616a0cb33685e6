"""Controllers on simulated hosts, and scripted brokers that speak to them.

A test of real brokers needs only `address = await start_controller(world, nursery)`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio

from trmq.config import ControllerConfig
from trmq.controller.service import Controller
from trmq.errors import TrmqError
from trmq.remoting import RemotingClient, serve_remoting
from trmq.sim.world import World
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.controller import SyncStateSet
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers import controller as headers
from trmq.wire.headers.route import BrokerHeartbeat
from trmq_lab.testbed.nodes import Nodes

PORT = 9878
BEAT, TIMEOUT = 0.3, 2.0


async def start_controller(
    world: World, nursery: trio.Nursery, name: str = "n0", names: tuple[str, ...] = (), running: dict | None = None, **settings: Any
) -> str:
    """Start or restart the controller on the host `name`, and return its address. `names` are the hosts of all controllers."""
    peers = ";".join(f"{one}-{one}:{PORT}" for one in names or (name,))
    config = ControllerConfig(**{"controller_peers": peers, "controller_self_id": name, "controller_bind_address": "0.0.0.0"} | settings)
    controller = await Nodes(world, nursery).serve(name, lambda host: Controller(host, config))
    if running is not None:
        running[config.controller_self_id] = controller
    return f"{name}:{PORT}"


class Rig:
    """Controllers `n0`, `n1` and so on, and the brokers of the group `g`, each on a host of its own."""

    def __init__(self, seed: int, nursery: trio.Nursery, count: int, settings: dict[str, Any]) -> None:
        self.world, self.nursery, self.settings = World(seed), nursery, settings
        self.nodes = Nodes(self.world, nursery)
        self.names = tuple(f"n{number}" for number in range(count))
        self.controllers: dict[str, Controller] = {}
        self.client = RemotingClient(self.world.host("admin"), nursery)

    async def start(self, name: str) -> None:
        await start_controller(self.world, self.nursery, name, self.names, self.controllers, **self.settings)

    def crash(self, name: str, how: Any = "kill") -> None:
        self.controllers.pop(name, None)
        self.nodes.halt(name, how)

    async def leader(self) -> str:
        with trio.fail_after(30):
            while len(found := [name for name, one in self.controllers.items() if one.node.raft.settled]) != 1:
                await trio.sleep(0.01)
        return found[0]

    async def ask(self, code: int, header: Any = None, body: Any = None, *, at: str | None = None) -> Command:
        address = f"{at or await self.leader()}:{PORT}"
        return await self.client.request(address, code, header, b"" if body is None else encode_body(body))

    async def info(self) -> tuple[int | None, int, list[int]]:
        """The master, its epoch and the SyncStateSet."""
        answer = await self.ask(RequestCode.CONTROLLER_GET_REPLICA_INFO, headers.GetReplicaInfo("g"))
        header = answer.header(headers.GetReplicaInfoResponse)
        return header.master_broker_id, header.master_epoch, decode_body(answer.body, SyncStateSet).sync_state_set

    async def group(self, count: int = 3) -> list[ScriptedBroker]:
        """Brokers with the ids 1 to `count`, all in the set. The first is master in epoch 1."""
        brokers = []
        for id in range(1, count + 1):
            brokers.append(ScriptedBroker(self, id))
            await self.ask(RequestCode.CONTROLLER_APPLY_BROKER_ID, headers.ApplyBrokerId("c", "g", id, f"b{id}:1;0"))
            await brokers[-1].start()
        await self.ask(RequestCode.CONTROLLER_ELECT_MASTER, headers.ElectMaster("c", "g", 1))
        await trio.sleep(2 * BEAT)
        wanted = SyncStateSet(list(range(1, count + 1)), 1)
        assert (await self.ask(RequestCode.CONTROLLER_ALTER_SYNC_STATE_SET, headers.AlterSyncStateSet("g", 1, 1), wanted)).code == 0
        return brokers


class ScriptedBroker:
    """Sends heartbeats to all controllers, and records each notice as (time, master, epoch)."""

    def __init__(self, rig: Rig, id: int) -> None:
        self.rig, self.id, self.name, self.max_offset = rig, id, f"b{id}", 0
        self.notices: list[tuple[float, int, int]] = []

    async def start(self) -> Command:
        answer = await self.rig.ask(
            RequestCode.CONTROLLER_REGISTER_BROKER, headers.RegisterToController("c", "g", self.id, f"{self.name}:1")
        )
        self.rig.nodes.launch(self.name, lambda host: self)
        return answer

    async def run(self) -> None:
        host = self.rig.world.hosts[self.name]
        async with trio.open_nursery() as nursery:
            await nursery.start(serve_remoting, host, self, ("0.0.0.0", 1))
            client = RemotingClient(host, nursery)
            for name in self.rig.names:
                nursery.start_soon(self._beat, client, f"{name}:{PORT}")

    async def _beat(self, client: RemotingClient, address: str) -> None:
        while True:
            beat = BrokerHeartbeat("c", f"{self.name}:1", "g", self.id, 0, self.max_offset, 0, int(TIMEOUT * 1000))
            with suppress(TrmqError):
                await client.oneway(address, RequestCode.BROKER_HEARTBEAT, beat)
            await trio.sleep(BEAT)

    def handle(self, conn: Any, command: Command) -> None:
        header = command.header(headers.NotifyBrokerRoleChanged)
        self.notices.append((trio.current_time(), header.master_broker_id, header.master_epoch))

    def opened(self, conn: Any) -> None: ...
    def closed(self, conn: Any) -> None: ...


@asynccontextmanager
async def controllers(seed: int, count: int = 1, **settings: Any) -> AsyncIterator[Rig]:
    async with trio.open_nursery() as nursery:
        rig = Rig(seed, nursery, count, settings)
        for name in rig.names:
            rig.world.host(name)
        for name in rig.names:
            await rig.start(name)
        yield rig
        nursery.cancel_scope.cancel()
