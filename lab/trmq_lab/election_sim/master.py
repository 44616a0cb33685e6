"""One round as an elected master. It connects the shipped classes as `ElectedMaster` and `Round` do."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from trmq.broker.base.commit.pending_acks import AnswerSink, PendingAcks, PendingBatch, Stored
from trmq.broker.services.cluster.answers import committed_frames
from trmq.broker.services.cluster.replication import Replication
from trmq.errors import RemoteProtocolError
from trmq.replica.commit import CommitRule
from trmq.replica.epoch_transfer import EpochMasterEnd
from trmq.replica.join_protocol import answer_join
from trmq.replica.master_session import MasterSession, MasterSessions
from trmq.replica.sync_state_set import SyncStateSet
from trmq.replica.write_policy import ElectedPolicy
from trmq.wire.headers.replica import Join
from trmq_lab.election_sim.node import Node
from trmq_lab.election_sim.store import QUEUE, record
from trmq_lab.election_sim.window import REQUEST, first_offset
from trmq_lab.election_sim.world import Line

# The success codes. The second stands for each other code that a client does not retry.
SEND_OK = b"ok"
STORED = b"stored"

EPOCHS = "the epochs, please"


def _ignore(*_: object) -> None: ...


class _Answer(Stored, gc=False, eq=False):
    def late(self, code: int) -> bytes:
        return STORED


class MasterRound:
    """A slave uses one line for its JOIN and its log. A round ends both connections of a real slave together."""

    def __init__(self, node: Node, rule: CommitRule) -> None:
        self._node = node
        self._log = node.log
        self._world = node.world
        self.rule = rule
        world = node.world
        config = node.config(0)
        log = node.store.log
        failover = node.failover
        self.epoch = failover.serving.epoch
        self._policy = ElectedPolicy(config, log, rule)
        frames = partial(committed_frames, rule)
        self._acks = acks = PendingAcks(config, rule, world.clock, node.request_flush, self._tick_sooner, frames=frames)
        bits = world.rng.getrandbits
        new_end = partial(EpochMasterEnd, failover.epochs, lambda: rule.committed)
        self._sessions = MasterSessions(
            config, log, rule.replicas, world.clock, bits, self._disconnect, acks.replicated, self._confirm, node.wake.set, new_end=new_end
        )
        if isinstance(rule, SyncStateSet):
            rule.learners = self._sessions.learners
        if node.window is not None:
            parts = SimpleNamespace(policy=self._policy, master=SimpleNamespace(sessions=self._sessions))
            node.window.can_vouch_for = partial(Replication.can_vouch_for, cast(Replication, parts))
        self.lines: dict[Line, MasterSession | None] = {}
        self._told: dict[MasterSession, int] = {}
        """The confirm offset in the last frame. Only a heartbeat with a newer one is sent."""
        self._beating = False
        self._noted_commit = 0

    def begin(self) -> None:
        self.rule.on_change = self._recount
        self._recount()
        self._node.wake.set()
        if self._world.plan.mode == "vote":
            self.begin_epoch()

    def begin_epoch(self) -> None:
        self._log.append(record("", self.epoch, 0, self._log.max_phy))
        self._written()

    def end(self) -> None:
        self.rule.on_change = None
        self._node.failover.heard(self.rule.committed)
        for line in self.lines:
            line.hang_up()

    # --- sends

    def send(self, id: str, client: Callable[[bytes, int, bool], AnswerSink]) -> bool:
        """Returns whether the message is stored. `client` says where the answer goes.

        It gets the record that the answer describes, its offset, and whether that is the first copy of a retry.
        """
        if self._policy.refusal():
            return False
        log = self._log
        window = self._node.window
        if window is not None and (again := window.repeated(id)) is not None:
            epoch = self._node.failover.epochs.at(offset := first_offset(again)).number
            self._world.sometimes["a new master recognised a retry"] += epoch < self.epoch
            sink = client(record(id, epoch, again.queue_offset, offset), offset, True)
            answers: list[Stored] = [_Answer(REQUEST, SEND_OK, again.end, again.waits)]
        else:
            data = record(id, self.epoch, log.data.count(QUEUE), log.max_phy)
            sink = client(data, log.max_phy, False)
            log.append(data)
            self._written()
            answers = [_Answer(REQUEST, SEND_OK, log.max_phy, waits=True)]
        for frame in self._acks.add(PendingBatch(sink, answers, self._world.seconds, self._policy.quorum())):
            sink.post(frame, soon=False)
        return True

    def _written(self) -> None:
        self._node.note_step("write", self.epoch)
        if self._log.sync_flush:
            self._node.request_flush()
        elif self.rule.quorum.size == 1:
            self._recount()
        for line, session in self.lines.items():
            if session is not None:
                self._feed(line, session)

    def flushed(self) -> None:
        self._acks.flushed(self._log.flushed)
        self._recount()

    def _recount(self) -> None:
        self._acks.replicated()
        self._confirm()

    def _confirm(self) -> None:
        node = self._node
        before = self._log.confirm
        self._policy.confirm(node.store)
        if self.rule.committed > self._noted_commit:
            self._noted_commit = self.rule.committed
            node.group.committed(node, self.epoch, self.rule.committed)
        if not self._beating and self._told and min(self._told.values()) < self.rule.committed:
            self._beating = True
            self._world.at(min(one.heartbeat_at for one, told in self._told.items() if told < self.rule.committed), node, self._beat)
        if self._log.confirm > before or self._log.confirm == self.rule.committed:
            node.group.show(node)

    def _tick_sooner(self) -> None:
        self._world.at(self._acks.tick_at, self._node, self._tick)

    def _tick(self) -> None:
        if self._node.role is self and self._world.seconds >= self._acks.tick_at:
            self._acks.tick(self._world.seconds)
            if len(self._acks):
                self._tick_sooner()

    # --- slaves

    def serve(self, line: Line, message: Any) -> None:
        if message is None:
            self._close(line)
            return
        try:
            if isinstance(message, bytes):
                self._receive(line, message)
            elif isinstance(message, Join):
                line.reply(answer_join(self._sessions, message, message.broker_addr, _ignore))
            else:
                line.reply((self._node.failover.epochs, self._log.max_phy))
        except RemoteProtocolError:
            self._close(line)

    def _receive(self, line: Line, data: bytes) -> None:
        session = self.lines[line]
        if session is None:
            session = self.lines[line] = self._sessions.accept((line.conn.there.source.name, 0))
        if self._sessions.receive(session, data):
            self._told[session] = 0
            self._feed(line, session)
            self._confirm()
        if session.end.reply:
            line.reply(session.end.reply)
            session.end.reply = b""

    def _feed(self, line: Line, session: MasterSession) -> None:
        while 0 <= session.end.next_offset < self._log.max_phy and (frame := session.next_frame(self._world.seconds)) is not None:
            line.reply(frame[0] + frame[1])
            self._told[session] = self.rule.committed

    def _beat(self) -> None:
        self._beating = False
        if self._node.role is self:
            for line, session in self.lines.items():
                if (
                    session in self._told
                    and self._told[session] < self.rule.committed
                    and (frame := session.heartbeat(self._world.seconds))
                ):
                    line.reply(frame)
                    self._told[session] = self.rule.committed
            self._confirm()

    def _disconnect(self, session: MasterSession, _why: str) -> None:
        self._close(next(line for line, known in self.lines.items() if known is session))

    def _close(self, line: Line) -> None:
        line.hang_up()
        if (session := self.lines.pop(line, None)) is not None:
            self._told.pop(session, None)
            self._sessions.close(session)
