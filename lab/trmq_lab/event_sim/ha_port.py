"""A simulated master's HA port. `MasterSessions` decides; this module carries bytes, keeps timers and writes the history."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trmq.errors import DiskFailed
from trmq.log.commitlog.commit_log import CommitLog
from trmq.replica.master_session import MasterSession, MasterSessions
from trmq.replica.quorum import Replicas
from trmq.replica.transfer import APACHE_BATCH_BYTES, HEADER, REPORT, PeerRefused
from trmq_lab.event_sim.node import BrokerNode
from trmq_lab.event_sim.world import Conn, Machine
from trmq_specs.history import AckReceived, LogSent, SlaveConnected, SlaveDisconnected

FRAME_BYTES = 700
"""The largest frame for a slave. It is small, so that records are split often."""
ROGUE_PEER = "x"


class HaLink:
    """One HA connection. The history knows it by `number`."""

    __slots__ = ("announced", "conn", "number", "open", "partial_word", "session")

    def __init__(self, session: MasterSession, number: int) -> None:
        self.session = session
        self.number = number
        self.open = True
        self.announced = False
        self.partial_word = b""
        self.conn: Conn


class HaPort:
    def __init__(
        self, node: BrokerNode, log: CommitLog, replicas: Replicas, on_ack: Callable[[], None], on_lag: Callable[[], None]
    ) -> None:
        self.node = node
        self.world = node.world
        self.log = log
        clock = node.world.clock
        bits = node.world.rng.getrandbits
        self.sessions = MasterSessions(node.config, log, replicas, clock, bits, self.replaced, on_ack, on_lag, batch_bytes=FRAME_BYTES)
        self.links: dict[MasterSession, HaLink] = {}
        self.segment = log.max_phy // log.segment_size

    def accept(self, peer: Machine, receive: Callable[[bytes], None], ended: Callable[[], None]) -> HaLink:
        """Connect a peer. It gets the master's bytes through `receive`."""
        world = self.world
        node = self.node
        session = self.sessions.accept((peer.name, 0))
        link = self.links[session] = HaLink(session, next(world.session_numbers))
        link.conn = world.connect(peer, node, partial(self.receive, link), receive, lambda at: self.forget(link) if at is node else ended())
        world.at(session.deadline, node, self.check_silence, link)
        world.at(session.heartbeat_at, node, self.heartbeat, link)
        return link

    def receive(self, link: HaLink, data: bytes) -> None:
        if not link.open:
            return
        self.note_words(link, data)
        try:
            if self.sessions.receive(link.session, data):
                self.push(link)
        except PeerRefused:
            self.refuse(link)

    def note_words(self, link: HaLink, data: bytes) -> None:
        """Decode the peer's bytes a second time for the history, which must not rely on the code under test."""
        world = self.world
        data = link.partial_word + data
        whole = len(data) // REPORT.size * REPORT.size
        link.partial_word = data[whole:]
        for (word,) in REPORT.iter_unpack(data[:whole]):
            if not link.announced:
                link.announced = True
                frame_bytes = FRAME_BYTES if word < 0 else APACHE_BATCH_BYTES
                world.note(SlaveConnected(link.number, self.node.name, link.session.peer[0], frame_bytes, world.seconds))
            if word >= 0:
                world.note(AckReceived(link.number, word, self.log.max_phy, world.seconds))

    # --- sending

    def written(self) -> None:
        before = self.segment
        self.segment = self.log.max_phy // self.log.segment_size
        if self.links and before != self.segment:
            self.world.sometimes["a segment rolled during replication"] += 1
        for link in list(self.links.values()):
            self.push(link)

    def push(self, link: HaLink) -> None:
        try:
            while link.open and (frame := link.session.next_frame(self.world.seconds)):
                self.send(link, frame[0] + frame[1])
        except PeerRefused:
            self.drop(link)
        except DiskFailed:
            self.node.failed()

    def send(self, link: HaLink, frame: bytes) -> None:
        world = self.world
        offset, size = HEADER.unpack_from(frame)
        world.note(LogSent(link.number, offset, size, self.log.min_phy, self.log.max_phy, world.seconds))
        world.send(link.conn.back, frame, len(frame))

    def heartbeat(self, link: HaLink) -> None:
        if link.open:
            if frame := link.session.heartbeat(self.world.seconds):
                self.send(link, frame)
            self.world.at(link.session.heartbeat_at, self.node, self.heartbeat, link)

    # --- ending a connection

    def check_silence(self, link: HaLink) -> None:
        if link.open and self.world.seconds < link.session.deadline:
            self.world.at(link.session.deadline, self.node, self.check_silence, link)
        elif link.open:
            self.world.sometimes["a silent peer was dropped"] += 1
            self.drop(link)

    def refuse(self, link: HaLink) -> None:
        if link.session.peer[0] == ROGUE_PEER:
            self.world.sometimes["a fake slave was refused"] += 1
            self.world.hits["rogue-peer"] += 1
        else:
            self.world.sometimes["a slave was refused"] += 1
        self.drop(link)

    def replaced(self, session: MasterSession, reason: str) -> None:
        self.world.sometimes["two connections of one slave"] += 1
        self.drop(self.links[session])

    def drop(self, link: HaLink) -> None:
        self.world.close(link.conn, self.node)
        self.forget(link, self.node.name)

    def forget(self, link: HaLink, closed_by: str = "") -> None:
        if link.open:
            link.open = False
            del self.links[link.session]
            self.sessions.close(link.session)
            if link.announced:
                self.world.note(SlaveDisconnected(link.number, closed_by, self.world.seconds))
