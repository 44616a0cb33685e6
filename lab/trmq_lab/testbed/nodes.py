"""Servers on simulated hosts: how they start and stop, and what can happen to their disks and links."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Literal, Protocol, TypeVar

import trio

from trmq.sim.disk import SimDisk
from trmq.sim.platter import Kept
from trmq.sim.sockets import SimStream
from trmq.sim.world import SimHost, World
from trmq_lab.taps.network_tap import ROGUE_HOST
from trmq_specs.history import Event, NodeStopped

Stop = Literal["kill", "os", "power", "disk"]
LOOK_S = 0.05


class Server(Protocol):
    async def run(self, *, task_status: trio.TaskStatus[Any] = ...) -> None: ...


S = TypeVar("S", bound=Server)
Watch = Callable[[SimHost], AbstractContextManager[object]]
"""Encloses the life of a process. An error that it lets pass ends the whole run."""


async def until(condition: Callable[[], object], within: float) -> bool:
    """Returns whether the condition became true in time."""
    for _ in range(int(within / LOOK_S)):
        if condition():
            break
        await trio.sleep(LOOK_S)
    return bool(condition())


def root(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


class Nodes:
    """A node is a host with one server. `events` is the history."""

    def __init__(self, world: World, nursery: trio.Nursery) -> None:
        self.world = world
        self.nursery = nursery
        self.events: list[Event] = []
        self.slow: dict[tuple[str, str], float] = {}
        """Further seconds for each piece on a link. They count after `delay_links`."""

    def note(self, event: Event) -> None:
        self.events.append(event)

    def note_at(self, node: str, event: Event) -> None:
        """Record something that happened to this node."""
        self.note(event)

    # --- processes

    def launch(
        self, node: str, make: Callable[[SimHost], S], watch: Watch = nullcontext, on_ready: Callable[[S], object] | None = None
    ) -> None:
        """Boot the host if it is down, and run a server on it in the background."""

        async def program(host: SimHost) -> None:
            with watch(host):
                server = make(host)
                if on_ready is None:
                    await server.run()
                    return
                async with trio.open_nursery() as nursery:
                    await nursery.start(server.run)
                    on_ready(server)

        self.nursery.start_soon(self.world.host(node).run, program)

    async def serve(self, node: str, make: Callable[[SimHost], S], watch: Watch = nullcontext) -> S:
        """Launch a server, and return it when it serves."""
        made: list[S] = []
        ready = trio.Event()

        def on_ready(server: S) -> None:
            made.append(server)
            ready.set()

        self.launch(node, make, watch, on_ready)
        await ready.wait()
        return made[0]

    def halt(self, node: str, how: Stop | Literal["machine"] = "kill", kept: Kept | None = None) -> None:
        """End the process at once. `NodeStopped` explains `how`; `kept` chooses which unsynced writes survive."""
        self.note_at(node, NodeStopped(node, how, trio.current_time()))
        if self.world.hosts[node].crashed:  # a node that is down can still lose its page cache or its disk
            self.world.host(node)
        self.world.hosts[node].crash("power" if how == "machine" else how, kept=kept)

    # --- disks

    def disk_of(self, node: str) -> SimDisk:
        """The disk that the node uses, or finds at its next start."""
        return self.world.hosts[node].next_disk

    def disk_full(self, node: str, room: int = 0) -> None:
        disk = self.disk_of(node)
        disk.capacity = disk.used + room

    def disk_free(self, node: str) -> None:
        self.disk_of(node).capacity = None

    def log_fails(self, node: str, op: str, code: int = errno.EIO, times: int = 1) -> None:
        """Fail the next "read", "write" or "sync" of the log. The fault ends with the process."""
        self.disk_of(node).fail(op, code, path="commitlog/*", times=times)

    def writes_fail(self, node: str, code: int = errno.ENOSPC) -> None:
        """Make all further writes to the log fail."""
        self.log_fails(node, "write", code, times=10_000)

    def sync_fails(self, node: str) -> None:
        self.log_fails(node, "sync")

    def writes_work(self, node: str) -> None:
        self.disk_of(node).stop_failing()

    def slow_disk(self, node: str, seconds: float, held_share: float = 0.0) -> None:
        """Each fsync of a file takes this long, and so does this share of the writes to the log. The disk stays slow over a restart."""
        disk = self.disk_of(node)
        disk.latency = lambda op, path: seconds if op == "sync" else 0.0
        if held_share:
            disk.hold = lambda: seconds if disk.random.random() < held_share else 0.0

    def quick_disk(self, node: str) -> None:
        disk = self.disk_of(node)
        disk.latency = 0.0
        disk.hold = None

    # --- links

    def delay_links(self, usual_s: Callable[[random.Random], float]) -> None:
        def delay(source: str, target: str, rng: random.Random) -> float:
            slow = self.slow.get((source, target), 0.0) if self.slow else 0.0
            if slow:
                self.world.struck["slow"] += 1
            return slow + usual_s(rng)

        self.world.net.delay = delay

    def cut(self, one: str, other: str, *, one_way: bool = False) -> None:
        self.world.net.cut(one, other, one_way=one_way)

    def part(self, one: str, other: str) -> None:
        """Cut the link and drop the bytes in flight."""
        self.cut(one, other)
        self.world.net.reset(one, other)

    def heal(self, *names: str) -> None:
        """Remove all cuts, those of one host, or those between two."""
        self.world.net.heal(*names)

    async def dial(self, node: str, port: int, who: str = ROGUE_HOST) -> SimStream:
        """A bare connection from a host outside the cluster."""
        host = self.world.host(who, None if who in self.world.hosts else f"10.0.7.{len(self.world.hosts)}")
        return await host.connect((self.world.hosts[node].ip, port))
