"""Nodes whose servers start again by themselves, as under systemd."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from math import inf

import trio

from trmq.broker.service import Broker
from trmq.common.disk_meter import Work, work_of_sync
from trmq.errors import DiskFailed, DiskFull, ReadFailed, Unreadable
from trmq.sim.platter import Kept
from trmq.sim.world import SimHost, World
from trmq_lab.testbed.nodes import Nodes, Server, Stop, root
from trmq_lab.testbed.observer import Observer
from trmq_lab.testbed.plan import Plan
from trmq_lab.testbed.settings import NAMES, PROXY, PROXY_PORT
from trmq_specs.history import NodeRestarted, NodeStopped, ServerExited

RESTART_S = 1.0


class Supervisor(Nodes):
    """`failures` has the errors with which servers ended, unless a fault explains them."""

    def __init__(self, plan: Plan, nursery: trio.Nursery) -> None:
        super().__init__(World(plan.seed), nursery)
        self.plan = plan
        self.controllers = tuple(f"c{number}" for number in range(plan.controllers))
        self.shared = (*self.controllers, "names", *(["proxy"] if plan.proxy else []))
        """The nodes that all broker groups use."""
        self.entrance = f"{PROXY}:{PROXY_PORT}" if plan.proxy else f"{NAMES}:9876"
        """What the applications take for their name server."""
        self.observer: Observer | None = None
        self.ips: dict[str, str] = {}
        self.serving: dict[str, Broker] = {}
        self.failures: list[str] = []
        self.sometimes: Counter[str] = Counter()
        self.failing_disks: set[SimHost] = set()
        """The processes that have a reason to end with `DiskFailed`."""
        self._down_s: dict[str, float] = {}
        self._asleep: dict[str, trio.CancelScope] = {}
        self._ended: dict[str, trio.Event] = {}
        self._retired: set[str] = set()
        self._slow_disks: set[str] = set()
        self.delay_links(lambda rng: rng.random() * plan.network_s)

    def known_as(self, node: str) -> str:
        """The host in the addresses of this node."""
        return node if self.plan.host_names else self.ips[node]

    def node_at(self, address: str) -> str:
        return next(node for node in self.ips if self.known_as(node) == address.partition(":")[0])

    def peers(self, nodes: Iterable[str], port: int) -> str:
        return ";".join(f"n{number}-{self.known_as(node)}:{port}" for number, node in enumerate(nodes))

    # --- starts

    def keep(self, node: str, ip: str, make: Callable[[SimHost], Server]) -> None:
        """Add a node, and keep its server running."""
        self.ips[node] = ip
        self.world.host(node, ip)
        self.nursery.start_soon(self._keep_running, node, make)

    async def _keep_running(self, node: str, make: Callable[[SimHost], Server]) -> None:
        while node not in self._retired:
            if node in self._ended and not self.observer:  # the observer records each start itself
                self.note_at(node, NodeRestarted(node, trio.current_time()))
            self._ended[node] = trio.Event()
            self.launch(node, make, self._watch)
            if node not in self._slow_disks:
                self._usual_latency(node)
            await self._ended[node].wait()
            with trio.move_on_after(self._down_s.pop(node, RESTART_S)) as self._asleep[node]:
                await trio.sleep_forever()

    @contextmanager
    def _watch(self, host: SimHost) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not host.dead and not self._is_explained(host, root(error)):
                self.failures.append(f"{host.name} at {trio.current_time():.3f}: {root(error)!r}")
        if not host.dead:
            if self.observer and host.name not in self._down_s:
                self.note(ServerExited(host.name, trio.current_time()))
                self.note(NodeStopped(host.name, "kill", trio.current_time()))
            host.crash("kill")
            self._on_exit(host.name)

    def _is_explained(self, host: SimHost, error: BaseException) -> bool:
        if isinstance(error, DiskFailed):
            return isinstance(error, ReadFailed) or host in self.failing_disks
        if host.name in self.serving:
            return False
        if isinstance(error, Unreadable):  # on a sound disk, the broker has damaged its own store
            return self.world.struck["io-error"] > 0
        return isinstance(error, DiskFull)

    def start(self, *nodes: str) -> None:
        """End the time for which these servers stay down."""
        for node in nodes:
            if node in self._down_s:
                self._down_s[node] = 0.0
            if node in self._asleep:
                self._asleep[node].cancel()

    def is_running(self, node: str) -> bool:
        """Whether its process lives, and nobody has asked it to stop."""
        return self.world.is_up(node) and node not in self._down_s

    # --- stops

    def crash(self, node: str, how: Stop = "kill", down_s: float = inf, kept: Kept | None = None) -> bool:
        """Returns False, and does nothing, if the server is down."""
        if self.world.hosts[node].crashed:
            return False
        self._down_s[node] = down_s
        self.halt(node, how, kept)
        self._on_exit(node)
        return True

    def stop(self, node: str, down_s: float = inf) -> None:
        """Begin the orderly stop of a serving broker."""
        self.note_at(node, NodeStopped(node, "close", trio.current_time()))
        self._down_s[node] = down_s
        self.serving[node].stop()

    def retire(self, node: str) -> None:
        """Switch the node off for good."""
        self._retired.add(node)
        self.crash(node)

    def is_retired(self, node: str) -> bool:
        return node in self._retired

    def _on_exit(self, node: str) -> None:
        self.serving.pop(node, None)
        if self.world.hosts[node].sockets_exhausted:  # the next process has all its descriptors
            self.disk_of(node).handles = None
        if node in self._ended:
            self._ended[node].set()

    # --- disks

    def slow_disk(self, node: str, seconds: float, held_share: float = 0.0) -> None:
        self._slow_disks.add(node)
        super().slow_disk(node, seconds, held_share)

    def slow_work(self, node: str, work: Work, seconds: float) -> None:
        """For slow reads, the log also leaves the page cache."""
        self._slow_disks.add(node)
        disk = self.disk_of(node)
        disk.latency = lambda op, path: seconds if {"load": Work.READ, "sync": work_of_sync(path)}.get(op) is work else 0.0
        disk.hold = lambda: seconds if work is Work.WRITE else 0.0
        for path in disk.paths():
            if work is Work.READ and path.startswith("commitlog/"):
                disk.evict(path)

    def quick_disk(self, node: str) -> None:
        self._slow_disks.discard(node)
        super().quick_disk(node)
        self._usual_latency(node)
        self.disk_of(node).hurry()

    def _usual_latency(self, node: str) -> None:
        disk = self.disk_of(node)
        disk.latency = lambda op, path: disk.random.random() ** 3 * self.plan.disk_s
