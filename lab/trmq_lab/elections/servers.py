"""The servers of a run, and what an observer sees of them. A server that has ended starts again by itself."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Literal

import trio

from trmq.broker.cluster.assignment import PATH as EPOCHS
from trmq.broker.round import Role
from trmq.broker.service import Broker
from trmq.config import BrokerConfig, ControllerConfig, NamesrvConfig
from trmq.controller.service import Controller
from trmq.controller.state import BrokerGroup
from trmq.errors import DiskFull, ReadFailed, Unreadable
from trmq.relay import Relay
from trmq.replica.epochs import EpochList
from trmq.route import NameServer
from trmq.sim.disk import Call
from trmq.sim.platter import Kept
from trmq.sim.world import SimHost, World
from trmq_lab.cluster import NAMES, SEGMENT, SMALL, root
from trmq_lab.elections.plan import NEARLY_FULL, Plan
from trmq_lab.taps.disks import DiskLog
from trmq_specs.healing import LogSpans
from trmq_specs.history import (
    BrokerRemembers,
    BrokerStarted,
    EpochsSeen,
    Event,
    GroupFormed,
    GroupWhole,
    MasterBegan,
    NodeStopped,
    SyncStateSetChanged,
)
from trmq_specs.proxy import MasterListed

Stop = Literal["kill", "os", "power", "disk"]
GROUP = "a"
VOTE_PORT, CONTROLLER_PORT = 40911, 9878
PROXY, PROXY_PORT = "10.0.3.1", 8080
LOOK_S = 0.05
KEYS = {"broker_name": GROUP, "slave_read_enable": True, "clean_file_forcibly_enable": False, "auto_create_topic_enable": False}
"""A full disk must delete no record, and a send must not hide that a master has lost the topic."""
WINDOW_KEYS, WINDOW_S = 10_000, 3_600
WRITES = {"trmq/vote": "a vote", EPOCHS: "a change of epochs", "trmq/tail": "a truncation"}
"""The beginning of a path -> the moment that a write to it shows."""


async def until(condition: Callable[[], object], within: float) -> bool:
    """Returns whether the condition became true in time."""
    for _ in range(int(within / LOOK_S)):
        if condition():
            break
        await trio.sleep(LOOK_S)
    return bool(condition())


def log_spans(brokers: Mapping[str, Broker]) -> list[LogSpans]:
    spans = [LogSpans(trio.current_time(), name, not one.is_slave, one.store.min_phy, one.store.max_phy) for name, one in brokers.items()]
    return sorted(spans, key=lambda one: not one.is_master)


class WatchedBroker(Broker):
    on_round: Callable[[], None]
    before_master: Callable[[], None]

    def begin_round(self) -> None:
        super().begin_round()
        if not self.is_slave:
            self.before_master()

    def _round_started(self, role: Role) -> None:
        super()._round_started(role)
        self.on_round()


class Servers:
    """Brokers "b0", "b1", controllers "c0", "c1", the name server "names", and perhaps "proxy".

    `config` has further keys for the brokers.
    """

    def __init__(self, plan: Plan, nursery: trio.Nursery, **config: Any) -> None:
        self.plan, self.nursery, self.world = plan, nursery, World(plan.seed)
        self.brokers = tuple(f"b{number}" for number in range(plan.brokers))
        self.controllers = tuple(f"c{number}" for number in range(plan.controllers))
        self.ips = {name: f"10.0.{1 + (name in self.controllers)}.{int(name[1:]) + 1}" for name in (*self.brokers, *self.controllers)}
        self.ips |= {"names": NAMES, "proxy": PROXY} if plan.proxy else {"names": NAMES}
        self.nodes = tuple(self.ips)
        self.entrance = f"{PROXY}:{PROXY_PORT}" if plan.proxy else f"{NAMES}:9876"
        """What the applications take for their name server."""
        self.events: list[Event] = [GroupFormed(plan.mode, self.brokers, plan.sync_flush)]
        for number, name in enumerate(self.brokers if plan.window else (), 1):
            self.events += BrokerStarted(name, GROUP, number, "SLAVE", plan.sync_flush), BrokerRemembers(name, WINDOW_KEYS, WINDOW_S)
        self.failures: list[str] = []
        self.sometimes: Counter[str] = Counter()
        self.serving: dict[str, Broker] = {}
        self.deciding: dict[str, Controller] = {}
        self.group = BrokerGroup(GROUP, "")
        """The newest state that the controller has committed."""
        self.on_moment: Callable[[str, str], None] = lambda moment, node: None
        self.before_master: Callable[[str], None] = lambda node: None
        """Called before a new master derives its state from the log."""
        self._config = config
        self._names: NameServer | None = None
        self._states: list[BrokerGroup] = []
        self._down_s: dict[str, float] = {}
        self._asleep: dict[str, trio.CancelScope] = {}
        self._ended: dict[str, trio.Event] = {}
        self.world.net.delay = lambda source, target, rng: rng.random() * plan.network_s
        for name in self.nodes:
            self.world.host(name, self.ips[name])
            nursery.start_soon(self._keep_running, name)
        if plan.proxy:
            nursery.start_soon(self._watch_the_listing)

    # --- starts and stops

    async def _keep_running(self, name: str) -> None:
        while True:
            host, self._ended[name] = self.world.host(name), trio.Event()
            host.disk.latency = partial(self._fsync_s, host)
            host.disk.on_call = partial(self._written, name)
            self.nursery.start_soon(host.run, self._program)
            await self._ended[name].wait()
            with trio.move_on_after(self._down_s.pop(name, 1.0)) as self._asleep[name]:
                await trio.sleep_forever()

    def _fsync_s(self, host: SimHost, _op: str, _path: str) -> float:
        return host.disk.random.random() ** 3 * self.plan.disk_s

    async def _program(self, host: SimHost) -> None:
        name = host.name
        try:
            self._moment("a recovery" if name in self.brokers and host.incarnation > 1 else "a start", name)
            await self._server(host).run()
        except Exception as error:
            if not host.dead and not isinstance(root(error), ReadFailed if name in self.serving else ReadFailed | DiskFull | Unreadable):
                self.failures.append(f"{name} at {trio.current_time():.3f}: {root(error)!r}")
        if not host.dead:
            self._end(name, "kill", None)

    def _server(self, host: SimHost) -> Broker | Controller | NameServer | Relay:
        name = host.name
        if name in self.brokers:
            broker = WatchedBroker(host, BrokerConfig(**self._keys(name)))
            broker.on_round = partial(self._round_began, host, broker)
            broker.before_master = partial(self._becomes_master, host)
            return broker
        if name in self.controllers:
            peers = self._peers(self.controllers, CONTROLLER_PORT)
            controller = self.deciding[name] = Controller(host, ControllerConfig(controller_peers=peers, controller_self_id=f"n{name[1:]}"))
            vars(controller.state)["apply"] = partial(self._apply, host, controller, controller.state.apply)
            return controller
        if name == "proxy":
            return Relay(host, BrokerConfig(bind_address=PROXY, namesrv_addr=f"{NAMES}:9876", remoting_listen_port=PROXY_PORT))
        self._names = NameServer(host, NamesrvConfig(bind_address=NAMES))
        return self._names

    def _becomes_master(self, host: SimHost) -> None:
        if NEARLY_FULL in self.plan.kinds:  # a master would be right to delete
            host.disk.capacity = None
        self.before_master(host.name)

    def _peers(self, names: tuple[str, ...], port: int) -> str:
        return ";".join(f"n{name[1:]}-{self.ips[name]}:{port}" for name in names)

    def _keys(self, name: str) -> dict[str, Any]:
        plan, keys = self.plan, SMALL | KEYS
        keys["flush_disk_type"] = "SYNC_FLUSH" if plan.sync_flush else "ASYNC_FLUSH"
        if NEARLY_FULL in plan.kinds:
            keys |= {"clean_file_forcibly_enable": True, "clean_resource_interval": 500}
        if plan.window:
            keys |= {"duplicate_window_keys": WINDOW_KEYS, "duplicate_window_ms": WINDOW_S * 1000}
        if plan.controllers:
            keys |= {"enable_controller_mode": True, "broker_election_priority": int(name[1:]) if plan.preferred else 1}
            keys["controller_addr"] = ";".join(f"{self.ips[node]}:{CONTROLLER_PORT}" for node in self.controllers)
        else:
            keys |= {"enable_dleger_commit_log": True, "preferred_leader_id": "n0" if plan.preferred else ""}
            keys |= {"dleger_peers": self._peers(self.brokers, VOTE_PORT), "dleger_self_id": f"n{name[1:]}"}
        return keys | self._config

    def crash(self, name: str, how: Stop = "kill", down_s: float = float("inf"), kept: Kept | None = None) -> None:
        """Does nothing to a server that is down."""
        if not self.world.hosts[name].crashed:
            self.events.append(NodeStopped(name, how, trio.current_time()))
            self._down_s[name] = down_s
            self._end(name, how, kept)

    def stop(self, name: str, down_s: float = float("inf")) -> None:
        """Begin the orderly stop of a serving broker."""
        self.events.append(NodeStopped(name, "close", trio.current_time()))
        self._down_s[name] = down_s
        self.serving[name].stop()

    def _end(self, name: str, how: Stop, kept: Kept | None) -> None:
        self.serving.pop(name, None)
        self.deciding.pop(name, None)
        self.world.hosts[name].crash(how, kept=kept)
        self._ended[name].set()

    def start(self, *names: str) -> None:
        """End the time for which these servers stay down."""
        for name in names:
            if name in self._down_s:
                self._down_s[name] = 0.0
            if name in self._asleep:
                self._asleep[name].cancel()

    # --- observing

    def _moment(self, moment: str, name: str) -> None:
        self.sometimes[moment] += 1
        self.on_moment(moment, name)

    async def _watch_the_listing(self) -> None:
        nodes, last = {ip: name for name, ip in self.ips.items()}, ""
        while True:
            await trio.sleep(LOOK_S / 2)
            address = self._names and self._names.registry.master_address(GROUP)
            if (listed := nodes[address.partition(":")[0]] if address else "") != last:
                self.events.append(MasterListed(trio.current_time(), last := listed))

    def _written(self, name: str, call: Call) -> None:
        if call.op == "create":
            for path, moment in WRITES.items():
                if call.path.startswith(path):
                    self._moment(moment, name)

    def _round_began(self, host: SimHost, broker: Broker) -> None:
        if host.dead:
            return
        self.serving[host.name] = broker
        if not broker.is_slave:
            assert broker.failover is not None
            saved = host.disk.peek(EPOCHS, durable=True) if EPOCHS in host.disk.paths(durable=True) else b""
            last = EpochList.decode(saved).last_number if saved else 0
            self.events.append(MasterBegan(host.name, broker.failover.serving.epoch, last, trio.current_time()))
            self.sometimes["two masters at once"] += len(self.masters()) > 1
            self.look()
            self._moment("a new master", host.name)

    def _apply(self, host: SimHost, controller: Controller, apply: Callable[[bytes], None], entry: bytes) -> None:
        """Each node applies each entry, and again after a restart. Only the first time counts."""
        apply(entry)
        group = controller.state.groups[GROUP]
        if host.dead or group in self._states:
            return
        self._states.append(group)
        self.group, names = group, {ip: name for name, ip in self.ips.items()}
        nodes = {id: names[member.address.partition(":")[0]] for id, member in group.members.items()}
        members, master = tuple(nodes[id] for id in group.in_sync), nodes.get(group.master or 0)
        logs = tuple(self.kept(name, 0, 1 << 30) for name in members)
        self.events.append(SyncStateSetChanged(master, group.master_epoch, group.set_epoch, members, logs, trio.current_time()))
        self._moment("a change at the controller", master or host.name)

    def _log(self, name: str) -> DiskLog:
        return DiskLog(self.world.hosts[name].next_disk, SEGMENT)

    def kept(self, name: str, offset: int, size: int) -> bytes:
        """Bytes of a broker's log; under SYNC_FLUSH, the durable ones."""
        return self._log(name).read(offset, size, durable=self.plan.sync_flush)

    def look(self) -> None:
        """Record the log and the epochs of each serving broker."""
        self.events += log_spans(self.serving)
        for name, broker in self.serving.items():
            assert broker.failover is not None
            log, epochs = self._log(name), tuple((number, start) for number, start in broker.failover.epochs.entries)
            self.events.append(EpochsSeen(name, epochs, log.read(0, min(log.end, broker.store.max_phy)), trio.current_time()))

    def masters(self) -> list[str]:
        """The brokers that serve as the master, the newest first."""
        epochs = {name: one.failover.serving.epoch for name, one in self.serving.items() if one.failover and not one.is_slave}
        return sorted(epochs, key=lambda name: -epochs[name])

    def _connected(self) -> tuple[int, int] | None:
        """The epoch and the end of the master's log, if all servers run and all brokers follow that master."""
        states = [broker.failover for broker in self.serving.values() if broker.failover and not broker.rounds.leaving.is_set()]
        masters = self.masters()
        if len(states) < len(self.brokers) or len(masters) != 1 or not all(map(self.world.is_up, self.nodes)) or self._down_s:
            return None
        if self.controllers and {state.own_id for state in states} != set(self.group.in_sync):
            return None
        master, epochs = self.serving[masters[0]], {state.assignment.epoch for state in states}
        linked = sum(broker.replication.link_is_up for broker in self.serving.values()) == len(states) - 1
        return (epochs.pop(), master.store.max_phy) if linked and len(epochs) == 1 else None

    async def whole(self, within: float) -> bool:
        """Wait until the group is whole, and record that. The caller has ended all faults."""
        with trio.move_on_after(within):
            while True:
                before = self._connected()
                await trio.sleep(LOOK_S + 4 * self.plan.network_s)
                now = self._connected()
                if before and now and before[0] == now[0] and all(one.store.max_phy >= before[1] for one in self.serving.values()):
                    self.events.append(GroupWhole(trio.current_time()))
                    return True
        return False
