"""One round as a slave under elections. It takes the steps of `ElectedJoining` and `EpochSlave` in their order."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from trmq.replica.epoch_session import EpochSession
from trmq.replica.epoch_transfer import decode_welcome, encode_hello
from trmq.replica.join_protocol import ASK_S, join_request, truncation_for
from trmq.replica.slave_session import Backoff, CannotFollow, MasterAddress
from trmq.replica.standing.assignment import RoleAssignment
from trmq.replica.transfer import Handshake, PeerRefused
from trmq_lab.election_sim.master import EPOCHS, MasterRound
from trmq_lab.election_sim.node import Node
from trmq_lab.election_sim.world import Line, Task, Wake


class SlaveRound:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._log = node.log
        self._failover = node.failover
        self._config = node.config(node.failover.own_id)
        self.epoch = 0
        self.line: Line | None = None
        self._session: EpochSession | None = None
        self._committed = 0
        self._retry = Wake()

    def begin(self) -> None:
        self._failover.on_master = self._leave_master
        self._node.wake.set()
        self._task = Task(self._node.world, self._node, self._follow_for_ever())

    def end(self) -> None:
        self._failover.on_master = lambda former: None
        self._task.cancel()
        self._close()

    def _leave_master(self, _former: RoleAssignment) -> None:
        self._close()
        self._retry.set()

    def _close(self) -> None:
        if self.line is not None:
            self.line.close()
        self.line = None
        self._session = None
        self.epoch = 0

    async def _follow_for_ever(self) -> None:
        node = self._node
        backoff = Backoff()
        while node.truncate_at is None:
            self._retry.clear()
            assignment = self._failover.assignment
            before = self._log.max_phy
            since = node.world.seconds
            if not assignment.master or assignment.rule is not None:
                await self._retry.wait()
                backoff = Backoff()
                continue
            with suppress(CannotFollow):
                await self._follow(assignment)
            self._close()
            await self._retry.wait(backoff.pause_s(node.world.seconds - since, log_grew=self._log.max_phy != before))

    async def _follow(self, assignment: RoleAssignment) -> None:
        """Raises `CannotFollow`."""
        node = self._node
        log = self._log
        failover = self._failover
        world = self._node.world
        if log.sync_flush:
            await log.flush()
        server = node.group.brokers[assignment.master]
        if not isinstance(master := server.role, MasterRound):
            if server.role is None:
                node.wake.set()
            raise CannotFollow("no master listens there")
        if server.ha_port_is_blocked:
            raise CannotFollow("the HA port does not answer")
        line = self.line = Line(world, node, server, master.serve, self._close)
        master.lines[line] = None
        common = (
            failover.shared_end(assignment.master, assignment.epoch, *await self._ask(line, EPOCHS), serves=True) if log.max_phy else None
        )
        told = await self._ask(line, join_request(self._config, node.store.log, node.name, node.store_id))
        if told.verdict != "follow" or common not in (None, log.max_phy):
            node.truncate_at = truncation_for(log.max_phy, assignment.master, told.max_offset, common, was_master=True).at
            node.truncates_for = assignment.epoch
            node.leaving.set()
            return
        welcome = decode_welcome(await self._ask(line, encode_hello(Handshake(failover.own_id), told.token)))
        assert welcome is not None
        await failover.adopt(assignment.epoch, *welcome)
        if line.closed or not failover.is_current(assignment.epoch):
            return
        address = MasterAddress((assignment.master, 0), assignment.master, told.token, epoch=assignment.epoch)
        is_current = partial(failover.is_current, assignment.epoch)
        session = self._session = EpochSession(self._config, node.store.log, address, log.max_phy or None, world.clock, is_current)
        self.epoch = assignment.epoch
        line.conn.back.take = partial(self._receive, line, session)
        node.note_step("join", assignment.epoch)
        self._report(line, session.hello(log.flushed, log.flushed))
        node.group.moment("a join", node)
        await line.answer(None)

    async def _ask(self, line: Line, request: object) -> Any:
        line.send(request)
        if (answer := await line.answer(ASK_S)) is None:
            self._node.wake.set()
            raise CannotFollow("the master does not answer")
        return answer

    def _receive(self, line: Line, session: EpochSession, data: bytes) -> None:
        log = self._log
        try:
            found = session.receive(data)
        except PeerRefused:
            self._close()
            return
        if found is not None:
            assert found[0] == log.max_phy
            log.append(found[1])
            self._node.note_step("copy", self.epoch)
            if log.sync_flush:
                self._node.request_flush()
            if not session.sync_flush:
                self._report(line, session.report(log.flushed, log.flushed))
        self._committed = session.committed
        self._failover.heard(session.master_committed)
        self._dispatch()

    def flushed(self) -> None:
        if self.line is not None and self._session is not None:
            self._report(self.line, self._session.report(self._log.flushed, self._log.flushed))
        self._dispatch()

    def _report(self, line: Line, report: bytes) -> None:
        if report:
            self._node.note_step("report", self.epoch, line.server.name)
        line.send(report)

    def _dispatch(self) -> None:
        self._log.confirm = max(self._log.confirm, min(self._failover.own_end(), self._committed))
        self._node.group.show(self._node)
