"""A simulated slave. `join_protocol`, `SlaveSession` and `Follower` decide; this module carries bytes, keeps timers, writes the history."""

from __future__ import annotations

from contextlib import suppress

from trmq.errors import CorruptRecord, DiskFailed, DiskFull, RemoteProtocolError
from trmq.log.base.index_files import CorruptIndex
from trmq.log.follower import Follower
from trmq.replica.join_protocol import ASK_S, SlaveJoin, answer_join, join_request
from trmq.replica.slave_session import Backoff, CannotFollow, MasterAddress, SlaveSession, repair_for
from trmq.replica.transfer import REPORT, PeerRefused
from trmq.wire.codes import ResponseCode
from trmq.wire.headers.replica import Join, JoinResponse
from trmq_lab.event_sim.disk import at_once
from trmq_lab.event_sim.ha_port import HaLink
from trmq_lab.event_sim.invariants import Invariant
from trmq_lab.event_sim.master import MasterRole
from trmq_lab.event_sim.node import BrokerNode
from trmq_lab.event_sim.role import ANSWER_BYTES, Request, Role
from trmq_lab.event_sim.world import MS, S
from trmq_specs.history import AckSent, SendAnswered, SendReceived

JOIN_LATENCY_US = 300
REOPEN_US = 40 * MS


class SlaveRole(Role):
    def __init__(self, node: BrokerNode) -> None:
        assert node.store is not None
        self.node = node
        self.world = node.world
        self.log = node.store.log
        self.store = node.store.store
        self.durability = node.store.durability
        self.follower = Follower(self.store)
        self.rules = SlaveJoin(self.store, was_master=node.identity.was_master)
        node.note_role(demoted=self.rules.was_master)
        self.link: HaLink | None = None
        self.session: SlaveSession
        self.backoff = Backoff()
        self.attempt: tuple[float, int] | None = None
        """Time and log end at the start of the current attempt to follow. None during the pause before the next one."""
        self.asking: Join | None = None
        self.world.after(1 * MS, node, self.dial)

    def request(self, request: Request) -> None:
        world = self.world
        name = self.node.name
        code = ResponseCode.SERVICE_NOT_AVAILABLE
        world.note(SendReceived(request.id, name, request.wait, world.seconds))
        world.note(SendAnswered(request.id, name, code.name, at=world.seconds))
        world.sometimes["a slave was sent a message"] += 1
        world.send(request.conn.back, (request.id, request.attempt, code.value, "", "NO_MASTER"), ANSWER_BYTES)

    # --- joining

    def retry(self) -> None:
        """End the current attempt, and plan the next one."""
        if self.attempt is not None:
            began, end = self.attempt
            self.attempt = None
            self.asking = None
            self.link = None
            pause_s = self.backoff.pause_s(self.world.seconds - began, log_grew=self.log.max_phy != end)
            self.world.after(int(pause_s * S), self.node, self.dial)

    def dial(self) -> None:
        node = self.node
        world = self.world
        master = self.node.group.registered_master
        if self.rules.flushes_first and self.durability.unflushed:
            node.timers.flush()
            world.after(2 * MS + node.disk.latency, node, self.dial)
            return
        self.attempt = world.seconds, self.log.max_phy
        if master is None or master is node or not master.up or not world.way(node.name, master.name):
            self.retry()
        else:
            self.ask(master)

    def ask(self, master: BrokerNode) -> None:
        node = self.node
        world = self.world
        try:
            self.asking = join_request(node.config, self.log, node.name, node.identity.store_id)
        except DiskFailed:
            node.failed()
            return
        world.after(JOIN_LATENCY_US, master, self.join_arrives, master, self.asking)
        world.at(world.seconds + ASK_S, node, self.join_ends, master, self.asking, None)

    def join_arrives(self, master: BrokerNode, join: Join) -> None:
        node = self.node
        answer = None
        if isinstance(master.role, MasterRole) and node.role is self and self.world.way(node.name, master.name):
            try:
                answer = answer_join(master.role.port.sessions, join, node.name, lambda name, reason: None)
            except RemoteProtocolError:
                self.world.sometimes["a slave was refused"] += 1
            except DiskFailed:
                master.failed()
            self.world.after(JOIN_LATENCY_US, node, self.join_ends, master, join, answer)

    def join_ends(self, master: BrokerNode, join: Join, answer: JoinResponse | None) -> None:
        """`answer` is None after a refusal or a timeout."""
        if join is not self.asking:
            return
        self.asking = None
        if answer is None or not isinstance(master.role, MasterRole) or not self.world.way(self.node.name, master.name):
            self.retry()
        elif answer.verdict == "follow":
            self.connect(master.role, answer.token)
        else:
            self.retry()
            self.diverged(master.role, answer)

    def diverged(self, master: MasterRole, answer: JoinResponse) -> None:
        async def same(start: int, record: bytes) -> bool:
            try:
                if master.store.store.is_damaged(start):
                    raise CannotFollow("the master's record is damaged")
                return master.store.store.record(start) == memoryview(record)
            except DiskFailed:
                master.node.failed()
                raise CannotFollow("the master has stopped") from None

        self.world.sometimes["a slave's log was found to differ from its master's"] += 1
        try:
            with suppress(CannotFollow):
                self.node.truncate(at_once(self.rules.truncation(master.node.name, answer.min_offset, answer.max_offset, same)))
        except DiskFailed:
            self.node.failed()

    # --- one connection

    def connect(self, master: MasterRole, token: int) -> None:
        node = self.node
        world = self.world
        name = master.node.name
        self.session = SlaveSession(node.config, self.log, MasterAddress((name, 0), name, token), self.follower.end, world.clock)
        self.link = master.port.accept(node, self.receive, self.retry)
        self.rules.connected()
        node.note_role(demoted=self.rules.was_master)
        world.at(self.session.deadline, node, self.check_silence, self.link)
        world.at(self.session.heartbeat_at, node, self.heartbeat, self.link)
        hello = self.session.hello(self.store.flushed, self.durability.durable_flushed)
        Invariant.FIRST_REPORT.check(node.name, holds=hello.endswith(REPORT.pack(node.end)))
        node.observer.own_tail = False
        node.group.replaced.discard(node)
        self.send(hello)

    def receive(self, data: bytes) -> None:
        self.session.heard(self.world.seconds)
        try:
            if found := self.session.receive(data):
                self.follower.append(*found)
                self.report_and_dispatch()
        except (PeerRefused, DiskFull) as error:
            if isinstance(error, DiskFull):
                self.world.hits["disk-full"] += 1
                self.world.sometimes["a slave had no disk space"] += 1
            self.hang_up()
        except DiskFailed:
            self.node.failed()

    def flushed(self) -> None:
        self.report_and_dispatch()

    def report_and_dispatch(self) -> None:
        """The session and the follower know whether they must wait for the flush."""
        if self.link is not None and (report := self.session.report(self.store.flushed, self.durability.durable_flushed)):
            self.send(report)
        try:
            self.dispatch()
        except DiskFailed:
            self.node.failed()
        except (CorruptRecord, CorruptIndex) as error:
            self.world.sometimes["a slave cut what was damaged"] += 1
            self.hang_up()
            self.world.after(REOPEN_US, self.node, self.node.truncate, repair_for(error, self.store.confirm))

    def dispatch(self) -> None:
        while self.follower.dispatch(1 << 20):
            pass

    def closing(self) -> None:
        with suppress(CorruptRecord, CorruptIndex):  # recovery meets the damage
            self.dispatch()
        self.follower.release()

    def send(self, data: bytes) -> None:
        """Send bytes that end with a report. The history gets the report, and what the disk really holds."""
        if data and self.link is not None:
            node = self.node
            world = self.world
            node.observe()
            world.note(AckSent(self.link.number, REPORT.unpack_from(data, -REPORT.size)[0], node.end, node.observer.safe, world.seconds))
            world.send(self.link.conn.there, data, len(data))

    def heartbeat(self, link: HaLink) -> None:
        if link is self.link:
            self.send(self.session.heartbeat(self.store.flushed, self.durability.durable_flushed))
            self.world.at(self.session.heartbeat_at, self.node, self.heartbeat, link)

    def check_silence(self, link: HaLink) -> None:
        if link is self.link and self.world.seconds < self.session.deadline:
            self.world.at(self.session.deadline, self.node, self.check_silence, link)
        elif link is self.link:
            self.hang_up()

    def hang_up(self) -> None:
        if self.link is not None:
            self.world.close(self.link.conn, self.node)
        self.retry()
