"""The brokers of a history: masters, replication connections and faults."""

from __future__ import annotations

from typing import Any

from trmq_specs.history import AckSent, BrokerStarted, LogCorrupted, LogSent, NodeStopped, SlaveConnected, SlaveDisconnected
from trmq_specs.loss import Copies, Fault

from .queues import Queues


class Cluster:
    """Tracks the state of the cluster. It checks no rule itself."""

    def __init__(self) -> None:
        self.queues = Queues()
        self.serving: dict[str, BrokerStarted] = {}
        self.masters: dict[str, BrokerStarted] = {}
        self.down: set[str] = set()
        self.replaced: dict[str, int] = {}
        self.faults: dict[str, list[tuple[Fault, str]]] = {}
        self.fault_count = 0
        self.takeovers: set[Fault] = set()  # the starts by which another member became its group's master
        self.corrupted_groups: set[str] = set()  # slaves may copy the damage, so it stays while the group has its log
        self.sessions: dict[int, SlaveConnected] = {}
        self.served: set[int] = set()
        self.copies = Copies()

    def record_fault(self, event: Any) -> None:
        group = self.serving[event.node].group if event.node in self.serving else event.node
        self.faults.setdefault(group, []).append((event, group))
        self.copies.step(event)
        if isinstance(event, LogCorrupted):
            self.corrupted_groups.add(group)
        elif isinstance(event, NodeStopped) and event.node in self.copies.corrupted:  # its next start may truncate at the damage
            self.faults[group].append((LogCorrupted(event.node, event.at), group))
            self.corrupted_groups.add(group)
        self.fault_count += 1

    def broker_started(self, event: BrokerStarted) -> None:
        self.serving[event.node] = event
        self.down.discard(event.node)
        self.record_fault(event)
        self.served -= {session for session in self.served if self.sessions[session].master == event.node}
        if event.broker_id == 0:
            before = self.masters.get(event.group)
            self.masters[event.group] = event
            if before is not None and before.node != event.node:
                self.takeovers.add(event)
                self.replaced[before.node] = len(self.faults[event.group])
            self.replaced.pop(event.node, None)

    def node_stopped(self, event: NodeStopped) -> None:
        self.down.add(event.node)
        self.record_fault(event)

    def slave_connected(self, event: SlaveConnected) -> None:
        self.sessions[event.session] = event
        self.copies.step(event)

    def ack_sent(self, event: AckSent) -> None:
        self.copies.step(event)

    def log_sent(self, event: LogSent) -> None:
        if event.session in self.sessions:
            self.served.add(event.session)

    def slave_disconnected(self, event: SlaveDisconnected) -> None:
        self.served.discard(event.session)
