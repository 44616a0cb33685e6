"""Faults of a cluster's nodes: six kinds of stop, pauses, disk errors and network cuts."""

from __future__ import annotations

import errno

import trio

from trmq.broker.service import Broker
from trmq.sim.platter import Kept
from trmq.sim.world import World
from trmq_lab.taps.disks import DiskLog
from trmq_lab.taps.network_tap import HA_PORT, ROGUE_HOST
from trmq_specs.history import Event, LogCorrupted, NodePaused, NodeResumed, NodeStopped


class Faults:
    """Injects faults by node name and records them in the history."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.brokers: dict[str, Broker] = {}
        self.logs: dict[str, DiskLog] = {}
        self.down: set[str] = set()
        self.events: list[Event] = []
        self._stopping: set[str] = set()

    def note(self, event: Event) -> None:
        self.events.append(event)

    async def close(self, node: str) -> None:
        self._stopping.add(node)
        self.brokers[node].stop()
        while node not in self.down:  # noqa: ASYNC110 (simulated time; the node may be killed meanwhile)
            await trio.sleep(0.05)
        self._stopping.discard(node)

    def _fell(self, node: str, how: str) -> None:
        self.down.add(node)
        self.note(NodeStopped(node, how, trio.current_time()))

    def kill(self, node: str) -> None:
        self._fell(node, "kill")
        self.world.host(node).crash("kill")

    def os_crash(self, node: str, kept: Kept | None = None) -> None:
        self._fell(node, "os")
        self.world.host(node).crash("os", kept=kept)

    def power(self, node: str, kept: Kept | None = None) -> None:
        self._fell(node, "power")
        self.world.host(node).crash("power", kept=kept)

    def machine(self, node: str) -> None:
        """Destroy the machine. The node never restarts."""
        self._fell(node, "machine")
        self.world.host(node).crash("power")
        self.logs.pop(node, None)

    def disk(self, node: str) -> None:
        """Destroy the disk. The node may restart with an empty one."""
        self._fell(node, "disk")
        self.world.host(node).crash("disk")
        self.logs.pop(node, None)

    def disk_full(self, node: str, room: int = 0) -> None:
        disk = self.world.host(node).disk
        disk.capacity = disk.used + room

    def disk_free(self, node: str) -> None:
        self.world.host(node).disk.capacity = None

    def writes_fail(self, node: str, code: int = errno.ENOSPC) -> None:
        """Make all further writes to the log fail."""
        self.world.host(node).disk.fail("write", code, path="commitlog/*", times=10_000)

    def writes_work(self, node: str) -> None:
        self.world.host(node).disk._faults.clear()

    def sync_fails(self, node: str) -> None:
        self.world.host(node).disk.fail("sync", errno.EIO, path="commitlog/*")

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

    def cut(self, one: str, other: str, *, one_way: bool = False) -> None:
        self.world.net.cut(one, other, one_way=one_way)

    def part(self, one: str, other: str) -> None:
        """Cut the link and drop the bytes in flight."""
        self.world.net.cut(one, other)
        self.world.net.reset(one, other)

    async def dial_ha(self, node: str, who: str = ROGUE_HOST) -> trio.abc.Stream:
        """A bare connection to a master's HA port."""
        host = self.world.host(who, None if who in self.world.hosts else f"10.0.8.{len(self.world.hosts)}")
        return await host.connect((self.world.hosts[node].ip, HA_PORT))

    def heal(self, *names: str) -> None:
        self.world.net.heal(*names)
