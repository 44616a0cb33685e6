"""Manual groups under a script: name servers, masters, slaves and clients on the testbed's nodes, with its observer switched on.

A node's name is its group and id: "a0" is the master of group a, "a1" its first slave. Only the script starts a stopped node again.

    async with running(seed, groups={"a": 1}) as cluster:
        await cluster.send("hello")
        cluster.power("a0")
        await cluster.start_broker("a0")
        await cluster.finish()
    judge(cluster.history())
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Literal

import trio

from trmq.broker.service import Broker
from trmq.common.store_layout import INVENTORY
from trmq.config import BrokerConfig, NamesrvConfig, updates
from trmq.errors import TrmqError
from trmq.route import NameServer
from trmq.sim.world import SimHost, World
from trmq_lab.clients import TOPIC, Clients
from trmq_lab.old_log import make_old_log
from trmq_lab.probe import Probe
from trmq_lab.tapped_nodes import TappedNodes
from trmq_lab.testbed.nodes import S, root
from trmq_lab.testbed.settings import NAMES, SMALL
from trmq_specs.history import FinalRead, History, NameServerStarted, NodeStopped, ReplicasIdle, ServerExited, TopicDrained

CONSUMERS_KNOW_S = 60.0
"""A client refreshes its routes every 30 s and rebalances every 20 s."""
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


class Cluster(TappedNodes):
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
        super().__init__(world, nursery)
        self.groups = dict(groups)
        self.sync = sync
        self.flush = flush
        self.config = config
        self.begins = begins
        self.random = random.Random(f"cluster/{world.seed}")
        self.memory = memory
        self.queues = 0
        self.starting: set[str] = set()
        self._switched: set[str] = set()  # nodes whose store may name a role
        self.names_address = str(config.get("namesrv_addr", f"{NAMES}:9876"))
        self.clients = Clients(world, nursery, self.names_address, self.note)
        self.observer.choices = self.clients.choices
        self.observer.named = self.clients.named
        self.probe = Probe(self, self.clients, self.masters)
        self.send = self.clients.send
        self.send_many = self.clients.send_many
        self.named = self.clients.named
        self.name_servers = [f"names{number or ''}" for number in range(self.names_address.count(":"))]
        for node, address in zip(self.name_servers, self.names_address.split(";"), strict=True):
            world.host(node, address.partition(":")[0])
        for number, group in enumerate(groups, 1):
            for id in range(groups[group] + 1):
                world.host(f"{group}{id}", f"10.0.{number}.{id + 1}").disk.mounts = set(mounts)
        self.delay_links(lambda rng: rng.random() / 5000)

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
        self.observer.role_begins(host, broker_config)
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
        self.observer.recovered(node, broker.store.max_phy)
        return broker

    def role_of(self, broker_id: int) -> str:
        return "SLAVE" if broker_id else "SYNC_MASTER" if self.sync else "ASYNC_MASTER"

    def _new_broker(self, config: BrokerConfig, host: SimHost) -> Broker:
        if host.name in self._switched:  # the history has the configured role, so the stored one must not win
            for path in (updates.PATH, f"{updates.PATH}.bak", INVENTORY):
                host.disk.remove(path)
        broker = WatchedBroker(host, config)
        broker.on_role = partial(self._role_changed, host)
        return broker

    def _role_changed(self, host: SimHost, config: BrokerConfig) -> None:
        """A role change promises as much as a clean stop and a start, so the history records these."""
        if not host.dead:
            self._switched.add(host.name)
            self.note(NodeStopped(host.name, "close", trio.current_time()))
            self.observer.role_begins(host, config)
            self.observer.remember_log(host.name)

    async def _run(self, node: str, make: Callable[[SimHost], S]) -> S:
        """Like `serve`, but the caller gets the error of a failed start, and a server may end with an error of trmq's."""
        made: list[S] = []
        failed: list[BaseException] = []
        ready = trio.Event()

        def on_ready(server: S) -> None:
            made.append(server)
            ready.set()

        @contextmanager
        def watch(host: SimHost) -> Iterator[None]:
            try:
                yield
            except Exception as error:
                failed.append(Interrupted(node) if host.dead else error)
                if made and not host.dead and not isinstance(root(error), TrmqError):
                    raise
            finally:
                ready.set()
                if node in self.roles and not host.dead:
                    self._ended(node, host)

        self.launch(node, make, watch, on_ready)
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
            await trio.sleep_until(max(began, self.observer.last_start) + CONSUMERS_KNOW_S)
        for group in dict.fromkeys(self.clients.consuming):
            self.note(TopicDrained(group, TOPIC, trio.current_time()))

    async def finish(self) -> None:
        """Record the logs and read every readable message."""
        await trio.sleep(2)
        self.look()
        self.note(FinalRead(tuple(await self.read_all()), frozenset(self.down), trio.current_time()))

    def history(self, origin: str = "") -> History:
        return History(tuple(self.events), origin=f"seed={self.world.seed!r} {origin}")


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
