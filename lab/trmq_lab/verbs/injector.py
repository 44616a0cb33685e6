"""The fault verbs of a scenario, applied to a simulated cluster."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress

import trio

from trmq.sim.platter import Kept
from trmq_lab.cluster import Cluster
from trmq_lab.scenario import CLIENT, port_of
from trmq_lab.testbed.hindrances import HELD_SHARE
from trmq_lab.verbs.rogue_peers import send_garbage

PRODUCER = "producer"
FAKE_LEAD = 1 << 20
"""A fake slave adds this to its offset, so that sends in flight cannot make the report true."""


class Injector:
    """One method per verb. It returns whether the fault hit, or None if the world counts the hit when a program meets the fault.

    `busy`: nodes that are starting or stopping. `dead`: nodes whose machine is destroyed.
    """

    def __init__(self, lab: Cluster, sometimes: Counter[str]) -> None:
        self.lab = lab
        self.sometimes = sometimes
        self.busy: set[str] = set()
        self.paused: set[str] = set()
        self.dead: set[str] = set()

    # --- the state

    def up(self, node: str) -> bool:
        return node not in self.lab.down and node not in self.dead

    def acts(self, node: str) -> bool:
        return self.up(node) and node not in self.paused

    def master(self, node: str) -> str:
        return self.lab.masters[self.lab.group_of(node)]

    def place(self, name: str) -> str:
        return PRODUCER if name == CLIENT else name

    # --- processes and machines

    def _fall(self, node: str, how: str, **options: Kept) -> bool:
        if node in self.dead or (not self.up(node) and node not in self.lab.starting):
            return False
        self.paused.discard(node)
        log = self.lab.logs.get(node)
        self.sometimes["unsynced bytes were at risk"] += how != "kill" and log is not None and log.durable < log.end
        getattr(self.lab, how)(node, **options)
        return True

    def kill(self, node: str) -> bool:
        return self._fall(node, "kill")

    def os_crash(self, node: str) -> bool:
        return self._fall(node, "os_crash")

    def power(self, node: str) -> bool:
        return self._fall(node, "power")

    def power_worst(self, node: str) -> bool:
        return self._fall(node, "power", kept="none")

    def machine(self, node: str) -> bool:
        if node in self.dead:
            return False
        self.lab.machine(node)
        self.dead.add(node)
        self.paused.discard(node)
        return True

    def disk(self, node: str) -> bool:
        if node in self.dead:
            return False
        self.lab.disk(node)
        self.paused.discard(node)
        return True

    def pause(self, node: str) -> bool:
        if not self.acts(node) or node in self.busy:
            return False
        self.paused.add(node)
        self.lab.pause(node)
        return True

    def resume(self, node: str) -> None:
        if node in self.paused:
            self.paused.discard(node)
            self.lab.resume(node)

    # --- the network

    def cut(self, one: str, other: str) -> None:
        self.lab.cut(self.place(one), self.place(other))

    def cut_one_way(self, one: str, other: str) -> None:
        self.lab.cut(self.place(one), self.place(other), one_way=True)

    def part(self, one: str, other: str) -> None:
        self.lab.part(self.place(one), self.place(other))

    def heal(self) -> None:
        self.lab.heal()
        self.lab.slow.clear()

    def heal_link(self, one: str, other: str) -> None:
        self.lab.heal(self.place(one), self.place(other))

    def reset(self, one: str, other: str) -> bool:
        return self.lab.world.net.reset(self.place(one), self.place(other)) > 0

    def drop(self, one: str, other: str, count: str) -> None:
        self.lab.world.net.drop_after(self.place(one), self.place(other), int(count))

    def slow(self, one: str, other: str, seconds: str) -> None:
        """Delay the link. The fault hits when bytes use the link."""
        one = self.place(one)
        other = self.place(other)
        self.lab.slow[one, other] = self.lab.slow[other, one] = float(seconds)

    def clog(self, node: str) -> None:
        self.lab.world.net.clog(node)

    def split(self) -> None:
        self.lab.world.net.split = True

    async def fake_slave(self, node: str, count: str) -> bool:
        master = self.master(node)
        if not self.acts(master) or master not in self.lab.logs:
            return False
        with suppress(OSError, trio.BrokenResourceError), trio.move_on_after(1):  # the master may die while it is dialled
            stream = await self.lab.dial_ha(master)
            await stream.send_all((self.lab.logs[master].end + FAKE_LEAD + int(count)).to_bytes(8, "big"))
            return True
        return False

    async def garbage(self, port: str, what: str) -> bool:
        node, kind = port_of(port)
        return (kind == "names" or self.acts(node)) and await send_garbage(self.lab, node, kind, what)

    # --- disks and clocks

    def disk_full(self, node: str) -> None:
        if self.up(node):
            self.lab.disk_full(node)

    def disk_free(self, node: str) -> None:
        if self.up(node):
            self.lab.disk_free(node)

    def slow_disk(self, node: str, seconds: str) -> None:
        if self.up(node):
            self.lab.slow_disk(node, float(seconds), HELD_SHARE)

    def _fails(self, node: str, op: str) -> None:
        if self.up(node):
            self.lab.log_fails(node, op)

    def sync_fails(self, node: str) -> None:
        self._fails(node, "sync")

    def write_fails(self, node: str) -> None:
        self._fails(node, "write")

    def read_fails(self, node: str) -> None:
        self._fails(node, "read")

    def rot(self, node: str, number: str) -> bool:
        return node in self.lab.logs and self.lab.rot(node, int(float(number)))

    def misdirect(self, node: str, number: str) -> bool:
        return node in self.lab.logs and self.lab.rot(node, int(float(number)), misdirected=True)

    def jump(self, node: str, seconds: str) -> None:
        self.lab.world.hosts[node].clock.skew_ms += int(float(seconds) * 1000)

    def drift(self, node: str, rate: str) -> None:
        self.lab.world.hosts[node].clock.rate = float(rate)
