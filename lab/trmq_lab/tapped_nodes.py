"""The testbed's nodes under its observer, with one verb for each of the six stops of the specification."""

from __future__ import annotations

from typing import Literal

import trio

from trmq.broker.service import Broker
from trmq.sim.platter import Kept
from trmq.sim.world import World
from trmq_lab.taps.network_tap import HA_PORT, ROGUE_HOST
from trmq_lab.testbed.nodes import Nodes, Stop
from trmq_lab.testbed.observer import Observer
from trmq_specs.history import LogCorrupted, NodePaused, NodeResumed


class TappedNodes(Nodes):
    """A node is `down` from its stop until it serves again."""

    def __init__(self, world: World, nursery: trio.Nursery) -> None:
        super().__init__(world, nursery)
        self.brokers: dict[str, Broker] = {}
        self.down: set[str] = set()
        self._stopping: set[str] = set()
        self.observer = observer = Observer(self, self.group_of, lambda node: node not in self.down)
        self.logs = observer.logs
        self.roles = observer.roles
        self.masters = observer.masters
        self.tap = observer.tap
        self.look = observer.look

    def group_of(self, node: str) -> str:
        return node.rstrip("0123456789")

    async def close(self, node: str) -> None:
        self._stopping.add(node)
        self.brokers[node].stop()
        while node not in self.down:  # noqa: ASYNC110 (simulated time; the node may be killed meanwhile)
            await trio.sleep(0.05)
        self._stopping.discard(node)

    def halt(self, node: str, how: Stop | Literal["machine"] = "kill", kept: Kept | None = None) -> None:
        self.down.add(node)
        super().halt(node, how, kept)

    def kill(self, node: str) -> None:
        self.halt(node, "kill")

    def os_crash(self, node: str, kept: Kept | None = None) -> None:
        self.halt(node, "os", kept)

    def power(self, node: str, kept: Kept | None = None) -> None:
        self.halt(node, "power", kept)

    def machine(self, node: str) -> None:
        """Destroy the machine. The node never restarts."""
        self.halt(node, "machine")
        self.logs.pop(node, None)

    def disk(self, node: str) -> None:
        """Destroy the disk. The node may restart with an empty one."""
        self.halt(node, "disk")
        self.logs.pop(node, None)

    def rot(self, node: str, number: int, *, misdirected: bool = False) -> bool:
        """Silently corrupt durable bytes of the log. Returns False if there are none."""
        if not self.logs[node].rot(number, misdirected=misdirected):
            return False
        self.note(LogCorrupted(node, trio.current_time()))
        return True

    def pause(self, node: str) -> None:
        self.note(NodePaused(node, trio.current_time()))
        self.world.host(node).pause()

    def resume(self, node: str) -> None:
        self.note(NodeResumed(node, trio.current_time()))
        self.world.host(node).resume()

    async def dial_ha(self, node: str, who: str = ROGUE_HOST) -> trio.abc.Stream:
        """A bare connection to a master's HA port."""
        return await self.dial(node, HA_PORT, who)
