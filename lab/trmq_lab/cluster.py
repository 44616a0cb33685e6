"""A whole cluster in one simulated world: name servers, groups of masters and slaves, and clients. All run the shipped code.

A node's name is its group and id: "a0" is the master of group a, "a1" its first slave. `Cluster` starts and stops nodes and injects
faults. A `NetworkTap` and the disk observers write the `History`.

    async with running(seed, groups={"a": 1}) as cluster:
        await cluster.send("hello")
        cluster.power("a0")
        await cluster.restart("a0")
        await cluster.finish()
    judge(cluster.history())
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Literal

import trio

from trmq.broker.service import Broker
from trmq.config import BrokerConfig, NamesrvConfig, updates
from trmq.errors import TrmqError
from trmq.route import NameServer
from trmq.sim.world import SimHost, World
from trmq_lab.clients import TOPIC, Clients
from trmq_lab.faults import Faults
from trmq_lab.old_log import make_old_log
from trmq_lab.probe import Probe
from trmq_lab.taps.disks import DiskLog
from trmq_lab.taps.network_tap import HA_PORT, PORT, NetworkTap
from trmq_specs.history import (
    BrokerRemembers,
    BrokerStarted,
    Event,
    FinalRead,
    History,
    LogSnapshot,
    NameServerStarted,
    NodeStopped,
    ReplicasIdle,
    ServerExited,
    TailTruncated,
    TopicDrained,
)

NAMES = "10.0.0.1"
SEGMENT = 4096
CONSUMERS_KNOW_S = 60.0
"""A client refreshes its routes every 30 s and rebalances every 20 s."""
SMALL: dict[str, Any] = {
    "broker_cluster_name": "C",
    "bind_address": "0.0.0.0",
    "namesrv_addr": f"{NAMES}:9876",
    "listen_port": PORT,
    "ha_listen_port": HA_PORT,
    "mapped_file_size_commit_log": SEGMENT,
    "mapped_file_size_consume_queue": 400,
    "max_hash_slot_num": 50,
    "max_index_num": 200,
    "max_message_size": 2000,
    "default_topic_queue_nums": 2,
    "register_name_server_period": 10_000,
}
Flush = Literal["SYNC_FLUSH", "ASYNC_FLUSH"]


class Interrupted(Exception):
    """A node crashed during its start."""


class WatchedBroker(Broker):
    """Reports each change of its broker id, between the two rounds."""

    on_role: Callable[[BrokerConfig], None] | None = None

    def use_config(self, config: BrokerConfig) -> None:
        if self.on_role is not None and config.broker_id != self.config.broker_id:
            self.on_role(config)
        super().use_config(config)


class Cluster(Faults):
    """The nodes, their clients and their observers.

    `groups`: name -> number of slaves. `sync`: masters are SYNC_MASTER. `mounts`: broker folders that are separate file systems.
    `begins`: the first offset of the masters' logs. Other keyword arguments configure the brokers.
    """

    def __init__(
        self,
        world: World,
        nursery: trio.Nursery,
        groups: Mapping[str, int],
        *,
        sync: bool = False,
        flush: Flush = "ASYNC_FLUSH",
        memory: int = 1 << 30,
        mounts: Collection[str] = (),
        begins: int = 0,
        **config: Any,
    ) -> None:
        super().__init__(world)
        self.nursery = nursery
        self.groups = dict(groups)
        self.sync, self.flush, self.config, self.begins = sync, flush, config, begins
        self.random = random.Random(f"cluster/{world.seed}")
        self.roles: dict[str, int] = {}  # node -> broker id, now or last
        self.masters: dict[str, str] = {}  # group -> the node that was last started as its master
        self.logs_at_start: dict[str, tuple[int, bytes]] = {}  # node -> its log when it began to serve
        self.memory = memory
        self.served_at = 0.0
        self.moment = self.queues = 0
        self.starting: set[str] = set()
        self._switched: set[str] = set()  # nodes whose store may name a role
        self.slow: dict[tuple[str, str], float] = {}
        self.tap = world.net.tap = NetworkTap(self)
        self.names_address = str(config.get("namesrv_addr", f"{NAMES}:9876"))
        self.clients = Clients(world, nursery, self.names_address, self.note)
        self.probe = Probe(self, self.clients, self.masters)
        self.send, self.send_many, self.named = self.clients.send, self.clients.send_many, self.clients.named
        self.name_servers = [f"names{number or ''}" for number in range(self.names_address.count(":"))]
        for node, address in zip(self.name_servers, self.names_address.split(";"), strict=True):
            world.host(node, address.partition(":")[0])
        for number, group in enumerate(groups, 1):
            for id in range(groups[group] + 1):
                world.host(f"{group}{id}", f"10.0.{number}.{id + 1}").disk.mounts = set(mounts)
        world.net.delay = self._delay

    def _delay(self, source: str, target: str, rng: random.Random) -> float:
        slow = self.slow.get((source, target), 0.0) if self.slow else 0.0
        if slow:
            self.world.struck["slow"] += 1
        return slow + rng.random() / 5000

    # --- for the network tap

    def log_of(self, node: str) -> DiskLog | None:
        return self.logs.get(node)

    def group_of(self, node: str) -> str:
        return node.rstrip("0123456789")

    def slaves_of(self, group: str) -> list[str]:
        return [node for node in self.roles if node != self.masters.get(group) and self.group_of(node) == group]

    def choice_of(self, producer: str, id: str, topic: str, group: str) -> tuple[dict[str, int], frozenset[str]]:
        if producer not in self.clients.choices:
            return {}, frozenset()
        return self.tap.writable(producer, topic), self.clients.choices[producer].bad(id, topic, group)

    def cached_bytes(self, node: str) -> int:
        return self.memory * 40 // 100

    def master_of(self, group: str) -> str:
        return self.masters[group]

    # --- starting

    async def start(self) -> None:
        """Start name servers, masters and slaves. Returns when every slave follows its master."""
        for node in self.name_servers:
            await self.start_names(node)
        for group, slaves in self.groups.items():
            if self.begins:
                await make_old_log(self.world.host(f"{group}0"), BrokerConfig(**SMALL), self.begins)
            await self.start_broker(f"{group}0")
            for id in range(1, slaves + 1):
                await self.start_broker(f"{group}{id}")
        await trio.sleep(1)

    async def start_names(self, node: str = "names") -> None:
        """Start or restart a name server, with an empty registry."""
        ip = self.world.hosts[node].ip
        await self._run(node, lambda host: NameServer(host, NamesrvConfig(bind_address=ip)))
        self.down.discard(node)
        self.note(NameServerStarted(node, trio.current_time()))

    async def start_broker(self, node: str, broker_id: int | None = None, **config: Any) -> Broker:
        """Start or restart a broker, by default with the id in its name. Raises the error of a failed start."""
        id = int(node[len(self.group_of(node)) :]) if broker_id is None else broker_id
        options: dict[str, Any] = SMALL | {"flush_disk_type": self.flush} | self.config | config
        options = {"broker_name": self.group_of(node), "broker_id": id, "broker_role": self.role_of(id), **options}
        broker_config = BrokerConfig(**options)
        host = self.world.host(node)
        host.memory = self.memory
        log = self._begin_role(host, broker_config)
        self.starting.add(node)
        try:
            broker = await self._run(node, partial(self._new_broker, broker_config))
        except Interrupted:
            raise
        except BaseException:
            self.note(NodeStopped(node, "close", trio.current_time()))
            raise
        finally:
            self.starting.discard(node)
        self.brokers[node] = broker
        self.down.discard(node)
        log.came_back(broker.store.max_phy)
        self.logs_at_start[node] = (log.start, log.read(log.start, log.end - log.start))
        return broker  # type: ignore[no-any-return]

    def role_of(self, broker_id: int) -> str:
        return "SLAVE" if broker_id else "SYNC_MASTER" if self.sync else "ASYNC_MASTER"

    def _new_broker(self, config: BrokerConfig, host: SimHost) -> Broker:
        if host.name in self._switched:  # the history has the configured role, so the stored one must not win
            for path in (updates.PATH, f"{updates.PATH}.bak"):
                host.disk.remove(path)
        broker = WatchedBroker(host, config)
        broker.on_role = partial(self._role_changed, host)
        return broker

    def _begin_role(self, host: SimHost, config: BrokerConfig) -> DiskLog:
        node = host.name
        if config.broker_id == 0:
            self.masters[self.group_of(node)] = node
            self.tap.ha.master_began()
        log = self.logs[node] = DiskLog(host.disk, SEGMENT, self.logs[node].corruptions if node in self.logs else None)
        for other in self.logs.values():
            other.same = 0
        self.roles[node] = config.broker_id
        self.served_at = trio.current_time()
        _note_start(self, node, config, log)
        return log

    def _role_changed(self, host: SimHost, config: BrokerConfig) -> None:
        """A role change promises as much as a clean stop and a start, so the history records these."""
        if not host.dead:
            self._switched.add(host.name)
            self.note(NodeStopped(host.name, "close", trio.current_time()))
            log = self._begin_role(host, config)
            self.logs_at_start[host.name] = (log.start, log.read(log.start, log.end - log.start))

    async def _run(self, node: str, make: Callable[[SimHost], Any]) -> Any:
        """Run a server on a host until it ends; returns it when it serves."""
        made: list[Any] = []
        failed: list[BaseException] = []
        ready = trio.Event()

        async def program(host: SimHost) -> None:
            try:
                server = make(host)
                made.append(server)
                async with trio.open_nursery() as nursery:
                    await nursery.start(server.run)
                    ready.set()
            except Exception as error:
                failed.append(Interrupted(node) if host.dead else error)
                if ready.is_set() and not host.dead and not isinstance(root(error), TrmqError):
                    raise
            finally:
                ready.set()
                if node in self.roles and not host.dead and ready.is_set():
                    self._ended(node, host)

        self.nursery.start_soon(self.world.host(node).run, program)
        incarnation = self.world.host(node)
        await ready.wait()
        if failed:
            raise root(failed[0])
        if incarnation.crashed:
            raise Interrupted(node)
        return made[0]

    def _ended(self, node: str, host: SimHost) -> None:
        """The program ended by itself: after a stop, or because its disk failed."""
        if node not in self.down:
            self.down.add(node)
            if node not in self._stopping:
                self.note(ServerExited(node, trio.current_time()))
            self.note(NodeStopped(node, "close" if node in self._stopping else "kill", trio.current_time()))
        host.crash("kill")

    # --- clients

    async def create_topic(self, queues: int = 2, topic: str = TOPIC) -> None:
        if topic == TOPIC:
            self.queues = queues
        await (await self.clients.client("producer")).admin.create_topic(topic, queues=queues)

    async def read_all(self) -> list[str]:
        """The id of each readable message, once per copy. Reads each group's master, or a slave if the master is down."""
        found: list[str] = []
        for group in self.groups:
            up = [node for node in self.roles if self.group_of(node) == group and node not in self.down and node in self.brokers]
            up.sort(key=lambda node: (node != self.masters[group], node))
            rotten = up and bool(self.logs[up[0]].corruptions)
            for node in up if rotten else up[:1]:
                ids = [id for queue_id in range(self.queues) for id in await self.probe.read_queue(node, queue_id)]
                found += ids if node == up[0] else sorted(set(ids) - set(found))
        return found

    # --- observing the disks

    def look(self, nodes: Collection[str] | None = None) -> None:
        """Record the log on the disks of these nodes, or on every disk. After a power cut a log may be torn until its broker starts."""
        self.moment += 1
        _note_cuts(self)
        for node in sorted(self.logs if nodes is None else nodes):
            log = self.logs[node]
            data = log.read(log.start, log.end - log.start)
            now = trio.current_time()
            self.note(LogSnapshot(node, self.group_of(node), self.moment, log.start, data, log.records(), now))

    # --- the end of a run

    async def settle(self, seconds: float = 15.0) -> None:
        """Heal all links and wait without sends. If consumers run, also wait until they know all brokers."""
        self.heal()
        began = trio.current_time()
        await trio.sleep(seconds)
        for group in self.groups:
            master = self.logs.get(self.masters[group])
            if master is None:
                continue
            up = [node for node in self.roles if self.group_of(node) == group and node not in self.down]
            ends = {node: self.logs[node].end for node in up if self.logs[node].common(master) == self.logs[node].end}  # copies only
            self.note(ReplicasIdle(seconds, group, ends, True, trio.current_time()))
        if self.clients.consuming:
            await trio.sleep_until(max(began, self.served_at) + CONSUMERS_KNOW_S)
        for group in dict.fromkeys(self.clients.consuming):
            self.note(TopicDrained(group, TOPIC, trio.current_time()))

    async def finish(self) -> None:
        """Record the logs and read every readable message."""
        await trio.sleep(2)
        self.look()
        self.note(FinalRead(tuple(await self.read_all()), frozenset(self.down), trio.current_time()))

    def history(self, origin: str = "") -> History:
        return History(tuple(self.events), origin=f"seed={self.world.seed!r} {origin}")


def _note_cuts(cluster: Cluster) -> None:
    """Record each node that has truncated its log since its start, with the tail that it saved."""
    for node, (start, before) in list(cluster.logs_at_start.items()):
        log = cluster.logs.get(node)
        if log is None or node in cluster.down:
            continue
        now = log.read(start, len(before))
        if now[: len(before)] == before or log.start > start:
            continue
        same = next((n for n, (a, b) in enumerate(zip(now, before, strict=False)) if a != b), min(len(now), len(before)))
        kept: dict[str, bytes] = {path: log.disk.peek(path) for path in log.disk.paths() if path.startswith("trmq/tail-")}
        path = max((path for path in kept if _begins(path) <= start + same), key=_begins, default=None)
        low = start + same if path is None else int(path.split("-")[1])
        aside = None if path is None else kept[path]
        cluster.note(TailTruncated(node, low, start + len(before), before[low - start :], aside, trio.current_time()))
        cluster.logs_at_start[node] = (log.start, log.read(log.start, log.end - log.start))


def _copies_needed(config: BrokerConfig) -> int:
    """The copies that SEND_OK promises. 0 stands for all connected slaves and the master."""
    if config.broker_role != "SYNC_MASTER":
        return 1
    if config.enable_auto_in_sync_replicas:  # the master may lower its demand to the minimum at any time
        return config.min_in_sync_replicas
    wanted = getattr(config, "in_sync_replicas", "2")
    return 0 if wanted == "all" else int(wanted or 2)


def _note_start(cluster: Cluster, node: str, config: BrokerConfig, log: DiskLog) -> None:
    cluster.note(_start_event(node, config, log))
    if config.duplicate_window_keys:
        cluster.note(BrokerRemembers(node, config.duplicate_window_keys, config.duplicate_window_ms / 1000, trio.current_time()))


def _start_event(node: str, config: BrokerConfig, log: DiskLog) -> Event:
    return BrokerStarted(
        node,
        config.broker_name,
        config.broker_id,
        config.broker_role,
        config.flush_disk_type == "SYNC_FLUSH",
        _copies_needed(config),
        config.min_in_sync_replicas,
        config.ha_max_gap_not_in_sync,
        segment_size=SEGMENT,
        from_last_segment=config.sync_from_last_file,
        log_min=log.start,
        log_end=log.end,
        at=trio.current_time(),
    )


def _begins(tail: str) -> int:
    return int(tail.split("-")[1])


def root(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


@asynccontextmanager
async def running(seed: object, groups: Mapping[str, int] | None = None, **config: Any) -> AsyncIterator[Cluster]:
    """A started cluster. Its clients and nodes are cancelled at the end."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(World(seed), nursery, {"a": 0} if groups is None else groups, **config)
        await cluster.start()
        try:
            yield cluster
        finally:
            for host in cluster.world.hosts.values():
                host.resume()  # a paused task cannot be cancelled
        cluster.down.update(cluster.roles)
        nursery.cancel_scope.cancel()


Story = Callable[[Cluster], Awaitable[None]]
