"""The machines of a run, and what a broker's parts share."""

from __future__ import annotations

from functools import cache
from typing import Any, NamedTuple, Protocol, cast

from trmq.broker.membership.failover.vote import PATH as VOTE
from trmq.config import BrokerConfig
from trmq.host import Disk
from trmq.log import Store
from trmq.replica.standing.assignment import PATH as EPOCHS
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.group_file import Known
from trmq.replica.standing.identity import Identity
from trmq.replica.standing.lost_tail import LostTail
from trmq.replica.standing.replica_state import Loss, ReplicaState
from trmq.runtime.signals import Signal
from trmq_lab.election_sim.steps import Action, Step
from trmq_lab.election_sim.store import Files, MemoryStore
from trmq_lab.election_sim.window import Window
from trmq_lab.election_sim.world import Wake, World
from trmq_lab.event_sim.world import Machine, S

CLUSTER = "C"
GROUP = "a"
WRITES = {VOTE: "a vote", EPOCHS: "a change of epochs"}
RARE_TIMERS: dict[str, Any] = {"broker_heartbeat_interval": 900, "sync_broker_metadata_period": 1200}
"""Idle heartbeats and queries would take most of the time of a run. The timeouts have their default values."""


@cache
def config_of(mode: str, sync_flush: bool, broker_id: int) -> BrokerConfig:
    keys: dict[str, Any] = {"flush_disk_type": "SYNC_FLUSH" if sync_flush else "ASYNC_FLUSH", "broker_id": broker_id}
    keys |= {"broker_cluster_name": CLUSTER, "broker_name": GROUP, "broker_role": "SLAVE" if broker_id else "SYNC_MASTER"}
    if mode == "vote":
        return BrokerConfig(enable_dleger_commit_log=True, dleger_peers="n0-10.0.0.1:1", dleger_self_id="n0", **keys)
    return BrokerConfig(enable_controller_mode=True, controller_addr="10.0.0.1:1", **keys, **RARE_TIMERS)


class Observer(Protocol):
    """The part of `Group` that the servers know."""

    brokers: dict[str, Any]

    def moment(self, moment: str, node: Machine) -> None: ...
    def committed(self, node: Node, epoch: int, end: int) -> None: ...
    def show(self, node: Node) -> None: ...


class Role(Protocol):
    """One round. `epoch` is that of the master that the broker is, or is connected to; else 0."""

    epoch: int

    def flushed(self) -> None: ...
    def end(self) -> None: ...


class _StoreFiles(NamedTuple):
    identity: Identity
    group_file: Known
    lost_tail: LostTail


class Node(Machine):
    """A broker's machine. Its name is also its address. `role` is None while its ports are closed."""

    failover: Failover
    wake: Wake
    """`failover.wake`."""
    leaving: Wake

    def __init__(self, world: World, group: Observer, number: int) -> None:
        super().__init__(f"n{number}", number)
        self.world = world
        self.group = group
        self.public_address = self.name
        self.files = Files(world, self._renamed)
        self.log = MemoryStore(world, self.files)
        self.store = cast(Store, self.log)
        self.disk = cast(Disk, self.files)
        self.store_id = "0"
        self.rebooted = False
        self.role: Role | None = None
        self.window: Window | None = None
        self.truncate_at: int | None = None
        self.truncates_for = 0
        """The epoch of the master whose log has decided `truncate_at`."""
        self.ha_port_is_blocked = False
        self._flushing = False

    def open_store(self) -> None:
        """Recovery syncs what it finds, except the vote."""
        self.log.end_at(self.log.max_phy)
        self.log.grown = Wake()
        found = {path: data for path, data in self.files.now.items() if path != VOTE}
        self.files.durable = found | {path: data for path, data in self.files.durable.items() if path == VOTE}
        self.wake = Wake()
        self.leaving = Wake()
        self.truncate_at = None
        self._flushing = False
        replica = ReplicaState(self.store, _StoreFiles(Identity(), Known(), LostTail(self.disk)))
        loss = Loss.PAGE_CACHE if self.rebooted else Loss.PROCESS_MEMORY
        self.failover = Failover(self.store, replica, self.leaving.set, loss)
        self.rebooted = False
        self.failover.wake = cast(Signal, self.wake)

    def config(self, broker_id: int) -> BrokerConfig:
        return config_of(self.world.plan.mode, self.log.sync_flush, broker_id)

    def note_step(self, action: Action, term: int, other: str = "") -> None:
        self.world.steps.append(Step(self.world.events, action, self.name, term, self.log.max_phy, other))

    def now_ms(self) -> int:
        return self.world.now // 1000

    def request_flush(self, _end: int = 0) -> None:
        if not self._flushing:
            self._flushing = True
            self.world.after(int(self.world.fsync_s() * S), self, self._flushed, self.log.data)

    def _flushed(self, data: bytes) -> None:
        log = self.log
        self._flushing = False
        if len(data) > log.flushed and log.data.startswith(data):  # else a truncation came between
            log.flushed = len(data)
        if log.max_phy > log.flushed:
            self.request_flush()
        if self.role is not None:
            self.role.flushed()

    def _renamed(self, path: str) -> None:
        if path in WRITES:
            self.group.moment(WRITES[path], self)
