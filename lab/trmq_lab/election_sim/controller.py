"""The controller as one machine, whose state is durable at once. It stands for one node or three, whose Raft has its own tests.

A restart stands for a new leader too, because both begin without any heartbeat.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any, NamedTuple

from trmq.controller.decide import Decision, Rules
from trmq.controller.liveness import Liveness
from trmq.controller.service import WITHOUT_BODY
from trmq.controller.state import BrokerGroup, Event, Member, State
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.controller import SyncStateSet
from trmq.wire.codes import RequestCode
from trmq.wire.headers.controller import ElectMaster
from trmq.wire.headers.route import BrokerHeartbeat
from trmq_lab.election_sim.node import CLUSTER, GROUP, Observer
from trmq_lab.election_sim.world import Line, Task, Wake, World, sleep
from trmq_lab.event_sim.world import Machine, S


class Answer(NamedTuple):
    """It has the members of a `Command` that a broker reads."""

    opaque: int
    code: int
    fields: Any
    body: bytes
    remark: str | None = None

    def header(self, _kind: type) -> Any:
        return self.fields


@lru_cache(1024)
def _encoded(members: tuple[int, ...], epoch: int) -> bytes:
    return encode_body(SyncStateSet(list(members), epoch))


@cache
def _with_ids(count: int) -> BrokerGroup:
    return BrokerGroup(GROUP, CLUSTER, {number + 1: Member(f"n{number}", "") for number in range(count)}, count + 1)


class ControllerNode(Machine):
    """`on_change` gets each new state. With `knows_brokers`, all brokers have got their ids before the run."""

    def __init__(self, world: World, group: Observer, on_change: Callable[[BrokerGroup], None], *, knows_brokers: bool) -> None:
        super().__init__("c", 9)
        self._world = world
        self._observer = group
        self._on_change = on_change
        self.state = State()
        if knows_brokers:
            self.state.groups[GROUP] = _with_ids(world.plan.brokers)

    def start(self) -> None:
        self.up = True
        self._wake = Wake()
        self._due = math.inf
        self.rules = Rules(self.state, Liveness(), unclean=False)
        self.rules.liveness.begin(self._world.seconds)
        Task(self._world, self, self._watch())

    async def _watch(self) -> None:
        while True:
            now = self._world.seconds
            self._due = math.inf
            if (group := self.state.groups.get(GROUP)) is not None:
                elector = self.rules.elector(group, now)
                if (repaired := elector.repaired()) is not None:
                    self._commit(Event(GROUP, repaired))
                    await sleep(self._world.fsync_s())
                else:
                    self._due = elector.next_check()
            await self._wake.wait(None if self._due == math.inf else max(0.0, self._due - now))

    def _commit(self, event: Event) -> None:
        world = self._world
        liveness = self.rules.liveness
        self.state.apply(event.encode())
        before = self.state.take_changes()[GROUP]
        group = self.state.groups[GROUP]
        liveness.keep(GROUP, group)
        if before is not None and group.master is not None and group.master_epoch != before.master_epoch:
            if not before.master_epoch:
                liveness.expect(GROUP, world.seconds)
            for id, member in group.members.items():
                if liveness.alive(group, id, world.seconds) and (node := self._observer.brokers[member.address]).role is not None:
                    world.post(self, node, node.wake.set)
        self._wake.set()
        self._on_change(group)

    def serve(self, line: Line, request: Any) -> None:
        if request is None:
            self.rules.liveness.closed(GROUP, line)
            self._wake.set()
        elif isinstance(request, BrokerHeartbeat):
            self._heartbeat(line, request)
        else:
            opaque, code, fields, body = request
            decision = self._decide(code, fields, body)
            told = decision.body
            body = _encoded(tuple(told.sync_state_set), told.sync_state_set_epoch) if isinstance(told, SyncStateSet) else b""
            answer = Answer(opaque, decision.code, decision.header, body, decision.remark)
            if decision.event is None:
                line.reply(answer)
            else:
                self._world.after(int(self._world.fsync_s() * S), self, line.reply, answer)

    def transfer(self, broker_id: int) -> None:
        self._decide(RequestCode.CONTROLLER_ELECT_MASTER, ElectMaster(CLUSTER, GROUP, broker_id, designate_elect=True), b"")

    def _decide(self, code: int, fields: Any, body: bytes) -> Decision:
        if body:
            decision = self.rules.alter(fields, decode_body(body, SyncStateSet), self._world.seconds)
        else:
            decision = WITHOUT_BODY[code][1](self.rules, fields, self._world.seconds)
        if decision.event is not None:
            self._commit(decision.event)
        return decision

    def _heartbeat(self, line: Line, beat: BrokerHeartbeat) -> None:
        group = self.state.groups[GROUP]
        liveness = self.rules.liveness
        now = self._world.seconds
        id = beat.broker_id or 0
        was_alive = liveness.alive(group, id, now)
        counts = liveness.heartbeat(group, beat, line, now)
        if counts and (not was_alive or group.master is None or (id == group.master and liveness.deadline(group, id) < self._due)):
            self._wake.set()
