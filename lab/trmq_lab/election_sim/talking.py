"""The elector of a broker under a controller. It has the loops of `ControllerLink`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import cast

from trmq.broker.membership.failover.broker_id import PATH, claim_id, saved_id
from trmq.broker.membership.failover.controller_link import NO_ANSWER, PAUSE_S, ControllerSession
from trmq.errors import ConnectionLost, RemoteRefused, RequestTimeout
from trmq.route.controller_client import ASK_S, TIMEOUTS_MAX, ControllerClient
from trmq_lab.election_sim.controller import Answer, ControllerNode
from trmq_lab.election_sim.node import CLUSTER, GROUP, Node
from trmq_lab.election_sim.world import Line, Task, Wake, sleep


@cache
def given_id(broker_id: int) -> dict[str, bytes]:
    """The files of a broker that has got this id."""
    return {PATH: f"{CLUSTER}#{GROUP}#{broker_id}".encode()}


class Calls:
    """It has the methods of `ControllerClient` that a broker uses."""

    def __init__(self, node: Node, controller: ControllerNode) -> None:
        self._node = node
        self._controller = controller
        self._opaque = 0
        self.line: Line | None = None
        self._timeouts = 0

    def _connected(self) -> Line | None:
        if self.line is None or self.line.closed:
            node = self._node
            controller = self._controller
            self.line = Line(node.world, node, controller, controller.serve, node.wake.set) if controller.up else None
        return self.line

    async def ask(self, code: int, fields: object, body: bytes = b"", *, also: Sequence[int] = ()) -> Answer:
        world = self._node.world
        line = self._connected()
        if line is None:
            raise ConnectionLost("the controller is down")
        self._opaque += 1
        deadline = world.seconds + ASK_S
        line.send((self._opaque, code, fields, body))
        while (answer := await line.answer(max(0.0, deadline - world.seconds))) is not None:
            if answer.opaque == self._opaque:
                self._timeouts = 0
                if answer.code and answer.code not in also:
                    raise RemoteRefused(answer.code, None)
                return cast(Answer, answer)
        world.sometimes["a proposal got no answer"] += bool(body)
        if not line.closed:
            self._timeouts += 1
        if self._timeouts >= TIMEOUTS_MAX:  # so the controller replaces a master whose links are too slow for its answers
            self._timeouts = 0
            line.close()
        raise RequestTimeout("the controller does not answer")

    async def tell(self, _address: str, _code: int, fields: object) -> None:
        if (line := self._connected()) is not None:
            line.send(fields)

    async def hang_up(self) -> None:
        self._node.world.sometimes["a master stepped down"] += 1
        if self.line is not None:
            self.line.close()


class Talking(ControllerSession):
    def __init__(self, node: Node, controller: ControllerNode) -> None:
        self._node = node
        self._beat_now = Wake()
        self.calls = Calls(node, controller)
        super().__init__(node.config(1), node, node.store, node.failover, cast(ControllerClient, self.calls), node.world.clock)

    async def own_id(self) -> int:
        node = self._node
        while (found := saved_id(node.disk, self._config)) is None:
            try:
                await claim_id(node.disk, self._config, self._controller, f"{node.name};{node.incarnation}")
            except NO_ANSWER:
                await sleep(self._config.broker_heartbeat_interval / 1000)
        return found

    def start(self) -> None:
        Task(self._node.world, self._node, self._send_heartbeats())
        Task(self._node.world, self._node, self._run())

    async def _run(self) -> None:
        wake = self._node.wake
        world = self._node.world
        period_s = self._config.sync_broker_metadata_period / 1000
        while True:
            wake.clear()
            try:
                await self._look()
            except NO_ANSWER:
                pass
            paused_until = world.seconds + PAUSE_S
            await wake.wait(period_s)
            if world.seconds < paused_until:
                await sleep(paused_until - world.seconds)

    async def _send_heartbeats(self) -> None:
        while True:
            if self._beats:
                await self._heartbeat("")
            await self._beat_now.wait(self._config.broker_heartbeat_interval / 1000 if self._beats else None)

    def _store_id(self) -> str:
        return self._node.store_id

    def _beat_soon(self) -> None:
        self._beat_now.set()

    async def _beat_everywhere(self) -> None:
        await self._heartbeat("")

    async def _refuse_twin(self, address: str) -> None:
        assert address == self._node.name

    def _complain(self, problem: str) -> None:
        self._failover.problem = problem
