"""What the history checker knows of the brokers: masters, replication connections and faults.

The checker names a point in time by the number of faults that a broker group has had until then. That number is an index into the group's
list in `Cluster.faults`. Starts and resumptions count as faults too.
"""

from __future__ import annotations

from typing import Any

from trmq_specs.history import AckSent, BrokerStarted, LogCorrupted, LogSent, NodeStopped, SlaveConnected, SlaveDisconnected
from trmq_specs.loss import Copies, Fault

from .queues import Queues


class Cluster:
    """Tracks the state of the cluster for the other parts of the checker. It checks no rule itself."""

    def __init__(self) -> None:
        self.queues = Queues()
        self.serving: dict[str, BrokerStarted] = {}  # node → its latest start, also while it is down
        self.masters: dict[str, BrokerStarted] = {}  # broker group → the start of its latest master
        self.down: set[str] = set()
        self.replaced: dict[str, int] = {}  # former master → the number of its group's faults once its successor had started
        self.faults: dict[str, list[tuple[Fault, str]]] = {}  # broker group → its faults in order, each with the group's name
        self.fault_count = 0  # of all groups together
        self.takeovers: set[Fault] = set()  # the starts by which another member became its group's master
        self.corrupted_groups: set[str] = set()  # slaves may copy the damage, so it stays while the group has its log
        self.sessions: dict[int, SlaveConnected] = {}
        self.served: set[int] = set()  # the open sessions on which the master has sent a piece or a heartbeat
        self.copies = Copies()

    def record_fault(self, event: Any) -> None:
        """Add a `Fault` to the list of its node's broker group. A node that is no broker has a list of its own."""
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
        """Record a start. It ends the sessions that this broker served, and a start as the master replaces the former master."""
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
