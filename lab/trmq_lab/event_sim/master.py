"""A simulated master's side towards producers. `WritePolicy` and `PendingAcks` decide; this module keeps their timer and the history."""

from __future__ import annotations

import math
from functools import partial

from trmq.broker.base.commit.pending_acks import PendingAcks, PendingBatch
from trmq.errors import DiskFailed, DiskFull
from trmq.replica.quorum import Replicas
from trmq.replica.write_policy import WritePolicy
from trmq.wire.codes import ResponseCode
from trmq_lab.event_sim.ha_port import HaPort
from trmq_lab.event_sim.invariants import Invariant
from trmq_lab.event_sim.node import BrokerNode
from trmq_lab.event_sim.role import ANSWER_BYTES, CodeAnswer, Request, Role
from trmq_lab.event_sim.world import Conn
from trmq_specs.history import NOT_ENOUGH, PullAnswered, SendAbandoned, SendAnswered, SendReceived

STATUSES = {code.value: code.name for code in ResponseCode} | {0: "OK"}
GATHER_US = 20
"""Sends that arrive within this time are committed together."""


class MasterRole(Role):
    def __init__(self, node: BrokerNode) -> None:
        assert node.store is not None
        self.node = node
        self.world = node.world
        self.store = node.store
        store = node.store.store
        replicas = Replicas()
        Invariant.MASTER_WRITES.check(node.name, holds=store.follower is None and not store.follows and not store.behind)
        node.note_role()
        node.observer.own_tail = True
        self.policy = WritePolicy(node.config, node.store.log, replicas)
        self.policy.registered = node.group.registered
        self.acks = PendingAcks(node.config, replicas, node.world.clock, node.timers.schedule.request, self.set_timer)
        self.port = HaPort(node, node.store.log, replicas, self.acks.replicated, partial(self.policy.confirm, store))
        self.gathered: list[Request] = []
        self.unanswered: dict[Request, None] = {}
        store.on_arrival = self.arrived if self.policy.sync else None

    def request(self, request: Request) -> None:
        world = self.world
        world.note(SendReceived(request.id, self.node.name, request.wait, world.seconds))
        request.began = world.seconds
        request.on_code = self.answer_stored
        self.unanswered[request] = None
        if request.wait and (refusal := self.policy.refusal()):
            world.sometimes["too few in sync: refused"] += 1
            self.answer(request, NOT_ENOUGH, ResponseCode.SYSTEM_ERROR, refusal)
        else:
            self.append(request)

    def append(self, request: Request) -> None:
        try:
            put = self.store.append(request.id, request.queue_id, request.body, self.node.wall_ms())
        except DiskFull:
            self.no_room([request])
        except DiskFailed:
            self.node.failed()
        else:
            request.end = put.phy_offset + put.size
            request.queue_offset = put.queue_offset
            if not self.gathered:
                self.world.after(GATHER_US, self.node, self.commit)
            self.gathered.append(request)

    def commit(self) -> None:
        requests = self.gathered
        quorum = self.policy.quorum()
        self.gathered = []
        try:
            self.store.store.commit()
        except DiskFull:
            return self.no_room(requests)
        except DiskFailed:
            return self.node.failed()
        self.port.written()
        for request in requests if self.node.role is self else ():
            for frame in self.acks.add(PendingBatch(request, [CodeAnswer.of(request.end, request.wait)], request.began, quorum)):
                self.answer_stored(request, frame[0])
        return None

    def set_timer(self) -> None:
        if self.acks.tick_at < math.inf:
            self.world.at(self.acks.tick_at, self.node, self.tick)

    def tick(self) -> None:
        if self.world.seconds >= self.acks.tick_at:  # otherwise an earlier timer has replaced this one
            self.acks.tick(self.world.seconds)
            self.set_timer()

    def arrived(self, topic: str, queue_id: int, end: int) -> None:
        """Write into the history the newest record that a waiting pull gets now."""
        node = self.node
        queue = self.store.store.open_queue(topic, queue_id)
        phy = int.from_bytes(queue.index.units(end - 1, 1)[:8])
        pull = "consumer", node.name, (topic, queue_id), node.group.name, end - 1
        records = ((end - 1, phy, 0),)
        behind = self.store.log.max_phy - phy
        self.world.note(PullAnswered(*pull, "FOUND", end, 0, records, behind, max_offset=end, at=self.world.seconds))

    # --- answers

    def no_room(self, requests: list[Request]) -> None:
        self.world.sometimes["disk-full refusal"] += 1
        self.world.hits["disk-full"] += 1
        for request in requests:
            request.end = 0
            request.queue_offset = -1
            self.answer(request, "DISK_FULL", ResponseCode.SERVICE_NOT_AVAILABLE, "nothing was stored")

    def answer_stored(self, request: Request, code: int) -> None:
        """Write into the history what the disks hold at this moment, then answer."""
        node = self.node
        no_slave = STATUSES[code] == "SLAVE_NOT_AVAILABLE"
        if self.policy.sync and request.wait and not no_slave:
            for slave in node.group.slaves():
                slave.observe()
        if node.sync_flush and (self.world.masters_too or no_slave):
            node.observe()
        self.answer(request, STATUSES[code], code)

    def answer(self, request: Request, status: str, code: int, remark: str = "") -> None:
        world = self.world
        self.unanswered.pop(request, None)
        world.note(SendAnswered(request.id, self.node.name, status, request.queue_offset, request.end, world.seconds))
        world.send(request.conn.back, (request.id, request.attempt, code, remark, status), ANSWER_BYTES)

    def abandon(self, requests: list[Request]) -> None:
        for request in requests:
            del self.unanswered[request]
            self.world.note(SendAbandoned(request.id, self.node.name, self.world.seconds))
            if request.end:
                self.world.sometimes["an ack was lost after the write"] += 1

    # --- calls of the node

    def client_ended(self, conn: Conn) -> None:
        self.abandon([request for request in self.unanswered if request.conn is conn])

    def flushed(self) -> None:
        self.acks.flushed(self.store.store.flushed)

    def closing(self) -> None:
        if self.gathered:
            self.commit()
        self.store.store.on_arrival = None  # consumers are disconnected before the store is drained

    def ended(self) -> None:
        self.abandon(list(self.unanswered))
