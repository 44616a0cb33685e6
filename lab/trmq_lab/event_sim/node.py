"""One simulated broker in either role: its machine, disk and clock, its start and end, and its rounds."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trmq.config import BrokerConfig
from trmq.errors import DiskFailed, DiskFull, TrmqError
from trmq.log.truncate import remove_tail
from trmq.replica.slave_session import TruncationNeeded
from trmq.replica.standing.identity import Identity
from trmq_lab.event_sim.disk import EventSimDisk, at_once
from trmq_lab.event_sim.invariants import Invariant
from trmq_lab.event_sim.observer import LogObserver
from trmq_lab.event_sim.role import Role
from trmq_lab.event_sim.store import SEGMENT, EventSimStore, visible
from trmq_lab.event_sim.store_timers import StoreTimers
from trmq_lab.event_sim.world import EventWorld, Machine
from trmq_specs.history import BrokerStarted, LogCorrupted, LogEndSeen, NodeStopped, TailTruncated


class BrokerGroup:
    """A broker group, and its entries at the name servers."""

    def __init__(self, name: str, make_role: Callable[[BrokerNode], Role]) -> None:
        self.name = name
        self.make_role = make_role
        self.nodes: list[BrokerNode] = []
        self.master: BrokerNode
        self.replaced: set[BrokerNode] = set()
        """The former masters that have followed no other master since."""
        self.registered_master: BrokerNode | None = None
        self.registered: dict[int, str] = {}
        """broker id -> name of the running slaves."""
        self.on_master: Callable[[], None] = lambda: None

    def slaves(self) -> list[BrokerNode]:
        return [node for node in self.nodes if node is not self.master]

    def register(self, node: BrokerNode) -> None:
        if node is self.master:
            self.registered_master = node
            self.on_master()
        else:
            self.registered[node.config.broker_id] = node.name

    def unregister(self, node: BrokerNode, *, silent: bool) -> None:
        """The node's process ends. The name servers still name a master that ended silently."""
        self.registered.pop(node.config.broker_id, None)
        if node is self.registered_master and not silent:
            self.registered_master = None

    def promote(self, node: BrokerNode) -> None:
        """Make a node the master, and end the present master's role. A random half of the changes keep the stores open."""
        former = self.master
        restart = node.world.random() < 0.5
        for one in (former, node):
            one.end_round(close=restart)
        self.replaced.add(former)
        self.master = node
        if node.store is not None:
            node.world.sometimes["a slave was promoted on its open store"] += 1
        if node.start():
            node.world.sometimes["a slave was promoted"] += 1

    def reset_observers(self, node: BrokerNode) -> None:
        """The log of `node` may have lost its end: compare it from the start."""
        for other in self.nodes if node is self.master else (node,):
            other.observer.same = 0
        node.observer.safe = 0


class BrokerNode(Machine):
    """`store` and `role` exist while the broker runs. If `lost` is set, its machine never starts again."""

    def __init__(self, name: str, number: int, world: EventWorld, group: BrokerGroup, configs: tuple[BrokerConfig, BrokerConfig]) -> None:
        super().__init__(name, number)
        self.world = world
        self.group = group
        self.configs = configs
        self.config = configs[0]
        self.sync_flush = self.config.flush_disk_type == "SYNC_FLUSH"
        self.disk = EventSimDisk(world.stream(f"disk/{name}"))
        self.store: EventSimStore | None = None
        self.role: Role = Role()
        self.lost = False
        self.identity = Identity(store_id=name)
        """The content of `trmq/role.json`. This level treats it as durable at once."""
        self.timers: StoreTimers
        self.observer = LogObserver(self.disk)
        self.skew_ms = 0
        self.rate = 1.0
        self.seen = (0, 0)

    def wall_ms(self) -> int:
        return 1_600_000_000_000 + int(self.world.now / 1000 * self.rate) + self.skew_ms

    # --- start and end

    def _open_store(self) -> EventSimStore | None:
        world = self.world
        store = None
        try:
            store = EventSimStore(self.disk, self.sync_flush, self.wall_ms)
        except TrmqError as error:
            world.sometimes["start failed" if isinstance(error, DiskFailed) else "start refused"] += 1
        if store is not None and store.report.cut:
            world.sometimes["recovery cut a torn record"] += 1
        if self.observer.damaged and (store is None or store.report.cut):  # the damage also destroys all later records
            world.note(LogCorrupted(self.name, world.seconds))
        return store

    def start(self) -> bool:
        """Begin a round in the role that the group gives this node. False if the store is closed and cannot be opened."""
        self.powered = True
        self.group.reset_observers(self)
        self.store = self.store or self._open_store()
        if self.store is not None:
            self.config = self.configs[self.group.master is not self]
            self.seen = (0, 0)
            self.world.note(self._started(self.store.log.min_phy, self.store.log.max_phy))
            self._begin_round(self.store)
        return self.up

    def _begin_round(self, store: EventSimStore) -> None:
        self.observer.truncated(store.log.max_phy)
        self.up = True
        self.timers = StoreTimers(self.world, self, store, self._flushed, self.failed)
        self.group.register(self)
        self.role = self.group.make_role(self)

    def _flushed(self) -> None:
        self.role.flushed()

    def note_role(self, *, demoted: bool = False) -> None:
        self.identity = self.identity.in_role(self.config, "", demoted=demoted)

    def _started(self, log_min: int, log_end: int) -> BrokerStarted:
        config = self.config
        need, minimum = (config.holders_needed, config.min_in_sync_replicas) if config.broker_role == "SYNC_MASTER" else (1, 1)
        rules = minimum if config.enable_auto_in_sync_replicas else need, minimum, config.ha_max_gap_not_in_sync
        place = self.name, self.group.name, config.broker_id, config.broker_role
        return BrokerStarted(*place, self.sync_flush, *rules, segment_size=SEGMENT, log_min=log_min, log_end=log_end, at=self.world.seconds)

    def die(self, how: str) -> bool:
        """End the process by the fault `how`. False if there was no process to kill."""
        world = self.world
        if how == "kill" and not self.up:
            return False
        world.note(NodeStopped(self.name, how, world.seconds))
        self._end(silent=how not in ("kill", "close"))
        self.store = None
        if how in ("os", "power", "machine"):
            self.powered = False
            if self.disk.lose_power(torn=how != "os"):
                world.sometimes["unsynced bytes were at risk"] += 1
        elif how == "disk":
            self.powered = False
            self.disk.destroy()
            self.identity = Identity(store_id=f"{self.name}/{self.incarnation}")
        self.lost = self.lost or how == "machine"
        return True

    def _end(self, *, silent: bool) -> None:
        self.group.unregister(self, silent=silent)
        self.role.ended()
        self.world.kill(self, silent=silent)
        self.role = Role()

    def failed(self) -> None:
        """The disk has failed: the broker stops at once, and writes nothing more."""
        self.world.sometimes["a broker stopped because its disk failed"] += 1
        self.world.hits["io-error"] += 1
        self.die("kill")

    def end_round(self, *, close: bool) -> bool:
        """End the role and its connections in order, and with `close` the process too. False if the broker is down or paused."""
        if not self.up or self.paused:
            return False
        self._release_store(close=close)
        if self.up:
            self.world.note(NodeStopped(self.name, "close", self.world.seconds))
            self._end(silent=False)
        return True

    def _release_store(self, *, close: bool, truncation: TruncationNeeded | None = None) -> None:
        try:
            self.role.closing()
            store = self.store
            if store is not None and (
                close or not (store.drain() or (truncation and truncation.removes_undispatched(store.store.confirm)))
            ):
                store.close()
                self.store = None
        except DiskFailed:
            self.failed()

    # --- the log

    @property
    def end(self) -> int:
        if self.store is not None:
            return self.store.log.max_phy
        start, data = visible(self.disk)
        return start + len(data)

    def observe(self) -> int:
        """Write into the history how much of the master's log this disk holds, if that has changed. Returns that offset."""
        master = self.group.master
        end = self.end
        observer = self.observer
        common = observer.common_end(master.observer, min(end, master.end))
        durable = min(observer.durable_end(end), common) if self.sync_flush else 0
        if self.seen != (common, durable):
            self.seen = (common, durable)
            self.world.note(LogEndSeen(self.name, common, durable, self.world.seconds))
        return common

    def truncate(self, needed: TruncationNeeded) -> None:
        """End a slave's round, truncate its log, and begin the next round."""
        Invariant.OWN_TAIL.check(self.name, holds=not needed.diverged or self.observer.own_tail)
        self._release_store(close=needed.reopens_store, truncation=needed)
        if self.up and (store := self._truncated_store(needed)) is not None:
            self._end(silent=False)
            self.group.reset_observers(self)
            self._begin_round(store)
        else:
            self.die("kill")

    def _truncated_store(self, needed: TruncationNeeded) -> EventSimStore | None:
        store = self.store = self.store or self._open_store()
        try:
            if store is not None:
                saved = partial(self._tail_saved, needed.at) if needed.diverged else lambda path: None
                at_once(remove_tail(store.log, needed.at, saved, store.truncate))
        except DiskFull:
            pass  # the next round finds the same tail
        except DiskFailed:
            self.failed()
        return self.store

    def _tail_saved(self, at: int, path: str) -> None:
        world = self.world
        end = self.end
        kept = self.disk.durable_names.get(path)
        world.note(
            TailTruncated(self.name, at, end, self.observer.raw(at, end), None if kept is None else bytes(kept.durable), world.seconds)
        )
        world.sometimes["an old master saved its diverged tail"] += 1
