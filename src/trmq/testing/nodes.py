"""`Cluster`: a name server, brokers and perhaps a controller, as tasks of one Trio loop. Its `Network` is real or simulated."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import attrs
import msgspec
import trio
import trio.testing

from trmq.broker.service import Broker
from trmq.broker.serving.server.ports import VIP_PORT_STEP
from trmq.config import BrokerConfig, ControllerConfig, NamesrvConfig, load_broker, updates
from trmq.config.shape import ClusterShape
from trmq.controller.service import Controller
from trmq.credentials import Credentials
from trmq.entry import connect
from trmq.errors import ConfigError, TrmqError
from trmq.grpc import check_installed
from trmq.host import Address, Disk, Host, address_text
from trmq.route import NameServer
from trmq.runtime.durable_file import Replacement, read_file
from trmq.runtime.nursery import first_cause, unless
from trmq.tls import configured_host

if TYPE_CHECKING:
    from trmq.grpc.proxy import Proxy
    from trmq.sim.world import World

    Server: TypeAlias = Broker | NameServer | Controller | Proxy

logger = logging.getLogger("trmq.testing")

Topics: TypeAlias = Iterable[str] | Mapping[str, int]
"""Names of topics, or names with their numbers of queues."""
QUEUES = 4
"""The queues of a topic for which the test gives no number."""
WAIT_S = 30.0
LOOK_S = 0.01
"""The pause between two looks at the nodes, while a method of `Cluster` waits."""
SETTLE_S = 1.0
ROLE_KEYS = ("brokerRole", "brokerId")
OWN_KEYS = (*ROLE_KEYS, "namesrvAddr", "brokerIP1", "bindAddress", "listenPort", "haListenPort", "storePathRootDir")
"""The keys that the cluster chooses for its brokers. A test may not set them."""


class BrokerCrashed(Exception):
    """A node of a test ended by itself. The cause is its error. It is no `TrmqError`, so the code under test does not catch it."""


class Machine(Host, Protocol):
    """The host of one node, from its start until it is killed. `LoopbackHost` and `SimHost` implement it."""

    dead: bool

    async def run(self, main: Callable[[Any], Awaitable[object]]) -> None: ...
    def crash(self) -> None: ...


class Network(Protocol):
    """Gives the nodes their hosts and addresses. `Loopback` and `Simulation` implement it.

    `host` returns a node's present host, and `address` a new port for it. With real sockets, a second port is kept free too, at the
    distance `also_below` under the first.
    """

    def host(self, name: str) -> Machine: ...
    def address(self, name: str, *, also_below: int = 0) -> Address: ...


@attrs.define
class Node:
    """One server of the cluster. Its name, its address and its disk outlast a kill. Each start gives it a new `server`."""

    name: str
    address: Address
    group: str = ""
    """A broker's group, such as "a". It is empty for the other servers."""
    keys: dict[str, object] = attrs.field(factory=dict)
    """The configuration of a broker or of the proxy, for its next start."""
    host: Machine | None = None
    server: Server | None = None
    """Set while the node is up."""
    ended: trio.Event = attrs.field(factory=trio.Event)
    """Set when the task of the node's last start has ended."""


class Cluster:
    """A running cluster in a Trio program. Its nodes are "namesrv", "controller" in that mode, and the brokers "a-0", "a-1", "b-0" ...

    >>> async def main():
    ...     async with trmq.testing.cluster(seed=1) as cluster, trmq.connect(cluster.namesrv) as mq:
    ...         await cluster.create_topics({"orders": 2})
    ...         await cluster.kill("a-0")
    ...         await cluster.promote("a-1")
    ...         await cluster.restart("a-0")
    ...         await cluster.in_sync()
    ...         cluster.check()
    ...         assert await cluster.grpc() == cluster.address("proxy")
    ...         ids = {broker.address: broker.broker_id for broker in await mq.admin.cluster()}
    ...         print(await cluster.master(), ids[cluster.address("a-0")], "orders" in await mq.admin.topics())
    >>> import trio.testing
    >>> trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    a-1 1 True
    """

    world: World
    """Only with a seed: the simulated hosts and their network, for more kinds of faults. The code under test runs on the host "client"."""

    def __init__(self, shape: ClusterShape, network: Network, nursery: trio.Nursery) -> None:
        self._shape = shape
        self._network = network
        self._nursery = nursery
        self._crash: BrokerCrashed | None = None
        self._starting = trio.Lock()
        self.crashed = trio.Event()
        """Set when a node ends by itself."""
        names = ["namesrv", "controller"] if shape.mode == "controller" else ["namesrv"]
        self._nodes = {name: Node(name, network.address(name)) for name in names}
        self.namesrv = self.address("namesrv")
        """The address for clients."""
        self.brokers = [f"{group}-{member}" for group, member in shape.members()]
        """The names of all brokers, running or not."""
        # The addresses for elections: in Raft mode a port of its own for each broker, and in controller mode that of the controller.
        elections = {name: address_text(*network.address(name)) for name in self.brokers if shape.mode == "raft"}
        elections |= {name: self.address(name) for name in self._nodes}
        for name, (group, member) in zip(self.brokers, shape.members(), strict=True):
            ip, port = network.address(name, also_below=VIP_PORT_STEP)
            keys = shape.keys(group, member, elections)
            keys |= {"namesrvAddr": self.namesrv, "brokerIP1": ip, "listenPort": port, "haListenPort": network.address(name)[1]}
            self._nodes[name] = Node(name, (ip, port), group, keys)

    def address(self, name: str) -> str:
        """The host:port of a node. It stays the same after a restart."""
        return address_text(*self._node(name).address)

    async def grpc(self) -> str:
        """The endpoint for gRPC clients. The first call starts the node "proxy". Raises `ConfigError` without the extra [grpc]."""
        async with self._starting:
            if "proxy" not in self._nodes:
                check_installed()
                ip, free = self._network.address("proxy")
                wanted = self._config.grpc_server_port
                keys = {"grpcAutoCreateTopic": True, **self._nodes[self.brokers[0]].keys}
                self._nodes["proxy"] = Node("proxy", (ip, wanted if wanted > 0 else free), keys=keys)
                await self._start(self._nodes["proxy"])
        return self.address("proxy")

    async def kill(self, name: str) -> None:
        """End a node like `kill -9`: it answers nothing more, tells nobody, and keeps what it has written."""
        node = self._node(name)
        if node.server is None:
            raise ConfigError(f"{name} is down already: restart it before you kill it again")
        _crash(node)
        await trio.lowlevel.checkpoint()

    async def restart(self, name: str) -> None:
        """Start a killed node on its old store and address. Returns when it listens. A replaced master returns as a slave."""
        node = self._node(name)
        if node.server is not None:
            raise ConfigError(f"{name} is running: kill it before you restart it")
        await node.ended.wait()
        await self._start(node)

    async def promote(self, name: str) -> None:
        """Make a slave the master of its group, as `trmq ha promote` does. For the manual mode, after the master was killed."""
        node = self._node(name)
        if self._shape.mode != "manual":
            raise ConfigError(
                "promote() needs mode='manual', and an election chooses the master in this mode: kill the master, and wait with `master()`"
            )
        if not isinstance(node.server, Broker):
            raise ConfigError(f"{name} is not a running broker: name one of {', '.join(self.brokers)}, and restart it if it is down")
        await node.server.change_role(self._shape.role.upper())
        # The two nodes swap their roles, so that the former master returns as a slave.
        old = next(each for each in self._group(node.group) if each.keys["brokerId"] == 0)
        for key in ROLE_KEYS:
            old.keys[key], node.keys[key] = node.keys[key], old.keys[key]
        await self.master(node.group)

    async def master(self, group: str = "a", *, timeout: float = WAIT_S) -> str:
        """Wait until the group has a master that clients can find, and return its name. Raises `TimeoutError`."""
        advice = "restart it or promote a slave" if self._shape.mode == "manual" else "restart the nodes that an election needs"
        return await self._until(partial(self._master, group), timeout, f"group {group} has no master after {timeout:g} s: {advice}")

    async def in_sync(self, *, timeout: float = WAIT_S) -> None:
        """Wait until each group has a master, and all running slaves have its log and can replace it. Raises `TimeoutError`."""
        for group in dict.fromkeys(self._nodes[name].group for name in self.brokers):
            master = self._nodes[await self.master(group, timeout=timeout)].server
            assert isinstance(master, Broker)
            late = f"the slaves of group {group} are not in sync after {timeout:g} s"
            await self._until(partial(self._in_sync, group, master.store.max_phy), timeout, late)

    async def create_topics(self, topics: Topics) -> None:
        """Create topics on every group. A topic without a number has 4 queues in each group."""
        credentials = self._config.inner_credentials if topics else None
        await create_topics(self.namesrv, configured_host(self._network.host("admin"), self._config), topics, credentials)

    def check(self) -> None:
        """Raises `BrokerCrashed` if a node has ended by itself. The end of the `with` block checks this too."""
        if self._crash is not None:
            raise self._crash

    @property
    def _config(self) -> BrokerConfig:
        """The first broker's configuration. All other nodes take their keys for TLS from it."""
        return load_broker(flags=self._nodes[self.brokers[0]].keys).config

    def _node(self, name: str) -> Node:
        if name not in self._nodes:
            raise ConfigError(f"there is no node {name!r}: name one of {', '.join(self._nodes)}")
        return self._nodes[name]

    def _group(self, group: str) -> list[Node]:
        """The brokers of a group, running or not. Raises `ConfigError` if there is no such group."""
        self._node(f"{group}-0")
        return [node for node in self._nodes.values() if node.group == group]

    def _broker_name(self, group: str) -> str:
        """The group's brokerName. A test's settings may have changed it, under the key or under the attribute's name."""
        keys = self._group(group)[0].keys
        return str(keys.get("broker_name", keys["brokerName"]))

    def _master(self, group: str) -> str | None:
        """The name of the node that the name server lists as the group's master, if it runs and serves as the master. Otherwise None."""
        names = self._nodes["namesrv"].server
        listed = names.registry.master_address(self._broker_name(group)) if isinstance(names, NameServer) else None
        for node in self._group(group):
            if isinstance(broker := node.server, Broker) and address_text(*node.address) == listed and not broker.is_slave:
                # In the manual mode, the role is enough. An elected master must also have its rule for commits, and that must let it take
                # sends.
                elected = broker.failover is None or (
                    broker.failover.assignment.rule is not None and not broker.round.replication.policy.refusal()
                )
                return node.name if elected and not broker.rounds.leaving.is_set() else None
        return None

    def _in_sync(self, group: str, log_end: int) -> str | None:
        """The master's name if all running slaves of the group can replace it, else None. They must have its log up to `log_end`."""
        name = self._master(group)
        names = self._nodes["namesrv"].server
        if name is None or not isinstance(master := self._nodes[name].server, Broker) or not isinstance(names, NameServer):
            return None
        running = [node.server for node in self._group(group) if isinstance(node.server, Broker)]
        # A controller elects only members of the SyncStateSet, so each running broker must be in that.
        counted = self._shape.mode != "controller" or master.round.replication.policy.size() >= len(running)
        copied = all(broker.store.max_phy >= min(log_end, master.store.max_phy) for broker in running)
        # The master and the name server must both know each running broker that is no standby.
        members = sum(broker.failover is None or not broker.failover.is_standby for broker in running)
        known = master.round.replication.policy.in_sync() >= members and names.registry.has_members(self._broker_name(group), members)
        return name if counted and copied and known else None

    async def _until(self, find: Callable[[], str | None], timeout: float, otherwise: str) -> str:
        """Call `find` until it returns a text, and return that. Raises `TimeoutError(otherwise)`, or `BrokerCrashed`.

        It polls, because the state is spread over several nodes, and they have no hooks for tests.
        """
        with trio.move_on_after(timeout):
            while (found := find()) is None:
                self.check()
                await trio.sleep(LOOK_S)
            return found
        raise TimeoutError(otherwise)

    async def _start_all(self) -> None:
        """Start the nodes one by one, and wait until all groups are in sync."""
        for node in self._nodes.values():
            await self._start(node)
            # A master comes before its slaves. They ask the name server for it, so it must have registered.
            if isinstance(node.server, Broker) and not node.server.config.elects:
                await unless(node.ended, node.server.registration.answered.wait)
        await self.in_sync()
        if self._config.grpc_server_port >= 0:
            await self.grpc()

    async def _start(self, node: Node) -> None:
        """Start a node in a task of its own, and wait until it listens. Raises `BrokerCrashed` or `TimeoutError`."""
        host = self._network.host(node.name)
        server = self._new_server(node, host)
        node.host = host
        node.ended = trio.Event()
        listens = trio.Event()
        self._nursery.start_soon(self._run, node, host, partial(_serve, node, server, listens), name=node.name)
        with trio.move_on_after(WAIT_S):
            await unless(node.ended, listens.wait)
        self.check()
        if not listens.is_set():
            _crash(node)
            raise TimeoutError(f"{node.name} has not started after {WAIT_S:g} s: restart the name server and the controller first")

    def _new_server(self, node: Node, host: Host) -> Server:
        ip, port = node.address
        tls = self._config.tls_values
        if node.name == "namesrv":
            return NameServer(host, NamesrvConfig(bind_address=ip, listen_port=port, **tls))
        if node.name == "controller":
            return Controller(host, ControllerConfig(controller_peers=f"n0-{ip}:{port}", **tls))
        if node.name == "proxy":
            from trmq.grpc.proxy import Proxy

            config = attrs.evolve(load_broker(flags=node.keys).config, bind_address=ip, grpc_server_port=port)
            return Proxy(configured_host(host, config), config)
        _forget_stored_role(host.disk)
        loaded = load_broker(flags={**node.keys, "bindAddress": ip})
        return Broker(host, loaded.config, loaded.origins)

    async def _run(self, node: Node, host: Machine, main: Callable[[Host], Awaitable[None]]) -> None:
        """The task of one node. An error that no kill has caused is kept for `check`, so it does not cancel the test or the other nodes."""
        try:
            with trio.CancelScope(shield=True):  # only a kill ends a node; a cancellation would begin an orderly stop
                await host.run(main)
        except Exception as error:
            if not host.dead:
                cause = first_cause(error)
                logger.error("the node %s of this test crashed", node.name, exc_info=cause)
                if self._crash is None:
                    self._crash = BrokerCrashed(f"the node {node.name} of this test crashed: {cause!r}")
                    self._crash.__cause__ = cause
                self.crashed.set()
        finally:
            _crash(node)
            node.ended.set()


async def _serve(node: Node, server: Server, listens: trio.Event, host: Machine) -> None:
    """Run a node's server. When it listens, mark the node as up, unless it was killed meanwhile."""
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        node.server = None if host.dead else server
        listens.set()


def _forget_stored_role(disk: Disk) -> None:
    """Remove the role that an earlier promotion has saved in a broker's store. It would override the present role in the node's `keys`.

    The same file has the settings of the group, which stay.
    """
    stored = updates.read_updates(read_file(disk, updates.PATH) or read_file(disk, f"{updates.PATH}.bak"))
    if not stored.keys().isdisjoint(ROLE_KEYS):
        with closing(Replacement(disk, updates.PATH)) as replacement:
            replacement.write(msgspec.json.encode({key: update for key, update in stored.items() if key not in ROLE_KEYS}))
            replacement.finish_unsynced()


def _crash(node: Node) -> None:
    """Kill a node. It does nothing if the node is down."""
    node.server = None
    if node.host is not None:
        node.host.crash()


async def create_topics(namesrv: str, host: Host | None, topics: Topics, credentials: Credentials | None = None) -> None:
    """Create topics with a client of its own. A `TrmqError` is raised as it is, not in an exception group."""
    wanted = topics if isinstance(topics, Mapping) else dict.fromkeys([topics] if isinstance(topics, str) else topics, QUEUES)
    if wanted:
        try:
            async with connect(namesrv, host=host, credentials=credentials) as mq:
                for topic, queues in wanted.items():
                    await mq.admin.create_topic(topic, queues=queues)
        except* TrmqError as group:
            raise first_cause(group) from None


async def settle() -> None:
    """Wait until all other tasks are blocked, for at most `SETTLE_S`, so that a crashing node can finish.

    Such a node closes its connections first. So its clients may fail before its error is known.
    """
    with trio.move_on_after(SETTLE_S, shield=True):
        await trio.testing.wait_all_tasks_blocked()


def _refuse_own_keys(shape: ClusterShape) -> None:
    """Raise `ConfigError` if a test's settings have a key that the cluster chooses, in any spelling."""
    own = {key.lower() for key in (*OWN_KEYS, *(["brokerName"] if shape.groups > 1 else []))}
    for key in shape.settings:
        if key.replace("_", "").lower() in own:
            raise ConfigError(f"{key} cannot be set, because the test's cluster chooses names, roles and addresses: leave it out")


@asynccontextmanager
async def open_cluster(shape: ClusterShape, network: Network, topics: Topics) -> AsyncIterator[Cluster]:
    """Start all nodes, and kill them at the end. An error of the block is raised as it is, not in an exception group."""
    _refuse_own_keys(shape)
    failure: BaseException | None = None
    with ExitStack() as at_end:
        async with trio.open_nursery() as nursery:
            cluster = Cluster(shape, network, nursery)
            at_end.callback(cluster.check)
            try:
                await cluster._start_all()
                await cluster.create_topics(topics)
                yield cluster
            except BaseException as error:  # pytest's own outcomes are no `Exception`
                failure = error
            finally:
                try:
                    await settle()
                finally:
                    for node in cluster._nodes.values():
                        _crash(node)
        if failure is not None:
            raise failure
