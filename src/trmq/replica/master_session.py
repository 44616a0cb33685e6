"""The master's side of replication, without Trio: which peers it accepts, what it sends to them, and when it drops them.

A trmq slave first joins over the remoting port and gets a token (`admit`). The token identifies its HA connection: the slave counts under
its broker id, and its second connection replaces the first. A peer without a token (an Apache slave) counts by address (`Replicas`).

The master accepts `UNIDENTIFIED_MAX` unidentified peers, and refuses the next one. They never keep a slave out: while a token is
unused, the master accepts some more peers, which must show a token at once. If these places are full too, each new peer takes the place
of one that has not shown its token.

Times are seconds of a clock that does not jump. A driver carries the bytes and keeps two timers for each session: `heartbeat_at` and
`deadline`. The drivers are `trmq.replica.master` and the event simulator.

Source: ref:ha#1; `DefaultHAService`, `DefaultHAConnection`. Upholds P-HA-2, P-HA-4, P-HA-6, P-ACK-1.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import attrs

from trmq.common.crowding import oldest_of_busiest_ip
from trmq.config import BrokerConfig
from trmq.errors import TooManyFiles
from trmq.host import Address, Buffer
from trmq.log.base.damage import Damaged
from trmq.log.commitlog.commit_log import CommitLog

from .quorum import Replicas
from .tokens import Tokens
from .transfer import BATCH_BYTES, NEW_COPY, SILENCE_SHARE_MIN, MasterEnd, PeerRefused

UNIDENTIFIED_MAX = 64
"""The limit for peers that have shown no token."""
LATECOMERS_MAX = 64
"""The master accepts this many further peers while it expects a slave."""
SHOW_TOKEN_S = 3.0
"""A peer that needs a token must send it within this time."""
SLAVES_MAX = 64
"""The limit for slaves that have a token, connected or not yet."""
TOO_MANY = f"{SLAVES_MAX} slaves follow this master already, which is the limit"
NO_BYTES = memoryview(b"")
STALLED_SILENCES = 3
"""The master drops a slave whose disk hangs after this many times the silence limit, because consumers wait for a connected slave. The time
is long because a large message takes long on a slow network."""


@attrs.frozen
class SlaveIdentity:
    """The identity that a trmq slave sends when it joins."""

    broker_id: int
    address: str
    store_id: str
    from_last_file: bool = False


class MasterSession:
    """One HA connection, seen from the master."""

    def __init__(
        self, config: BrokerConfig, log: CommitLog, end: MasterEnd, peer: Address, number: int, now: float, *, needs_token: bool
    ) -> None:
        self.peer = peer
        self.number = number
        """Tells this connection from the master's others. `Replicas` knows an unidentified peer by it."""
        self.needs_token = needs_token
        self.end = end
        """The master's end of the protocol, with the offsets that were sent and reported."""
        self.identity: SlaveIdentity | None = None
        self.broker_id: int | None = None
        self.heartbeat_s = config.master_heartbeat_s
        self.silence_s = config.ha_housekeeping_interval / 1000
        self.heartbeat_at = now + self.heartbeat_s
        self.deadline = now + (min(self.silence_s, SHOW_TOKEN_S) if needs_token else self.silence_s)
        """The driver closes the connection at this time. Received bytes move it, unless the peer owes its token."""
        self.bytes_sent = 0
        self.skipped = 0
        """The offset at which an empty slave begins; 0 for any other slave. That slave gets no frame while an answer waits for an
        earlier record, because its reports would acknowledge that record."""
        self.retained_from = -1
        """`end.next_offset` at the last call of `MasterSessions.needed_from`. -1 if the slave had not begun by then."""
        self._config = config
        self._log = log
        self._unsent = -1, NO_BYTES
        """The log offset and the checked bytes of the rest of a record that is larger than a frame."""
        self._progress_at = now
        """When the slave last reported a new offset, or had all that was sent."""

    @property
    def name(self) -> str:
        where = f"{self.peer[0]}:{self.peer[1]}"
        return where if self.identity is None else f"{where} (id {self.broker_id}, {self.identity.address})"

    @property
    def owes_token(self) -> bool:
        """Whether the peer needs a token, and has not shown it yet."""
        return self.needs_token and self.identity is None

    def begin(self) -> None:
        """Choose the first offset to send, after the first report. Raises `PeerRefused`."""
        log = self._log
        last = self._config.sync_from_last_file if self.identity is None else self.identity.from_last_file
        start = self.end.begin(log.min_phy, log.max_phy, log.segment_size, last_segment=last)
        self.skipped = 0 if self.end.requested else start

    def heard(self, now: float, *, moved: bool) -> None:
        """Note that bytes arrived. Raises `PeerRefused` if the slave is behind and its reported offset has not moved for too long."""
        if moved or self.end.acked >= self.end.next_offset:
            self._progress_at = now
        elif now - self._progress_at > STALLED_SILENCES * self.silence_s:
            raise PeerRefused(f"it is connected but has written nothing for {now - self._progress_at:.0f} s: check its disk")
        if not self.owes_token and self.deadline < now + self.silence_s * SILENCE_SHARE_MIN:
            self.deadline = now + self.silence_s

    def next_frame(self, now: float) -> tuple[bytes, memoryview] | None:
        """Header and body of the next frame, which now counts as sent. None if the slave has been sent the whole log.

        Raises `PeerRefused` if the log cannot be read there, and `NotInMemory` if the caller must wait for it and ask again.
        """
        log = self._log
        found = self.end.next_slice(log.max_phy, log.segment_size)
        if found is None:
            return None
        offset, size = found
        body = log.blocks.just_written(offset, size) or self._read(offset, size)
        self.bytes_sent += len(body)
        self.heartbeat_at = now + self.heartbeat_s
        return self.end.header(offset, len(body)), body

    def _read(self, offset: int, size: int) -> memoryview:
        """Read and check up to `size` bytes for the next frame, and count only those as sent."""
        # `next_slice` has counted the whole frame. After an error, the next call must ask for it again.
        self.end.next_offset = offset
        if offset < self._log.min_phy:
            raise PeerRefused(f"it needs offset {offset}, which has expired: this master's log begins at {self._log.min_phy}; {NEW_COPY}")
        start, checked = self._unsent
        if start != offset or not checked:
            try:
                checked = self._log.checked.run(offset, size)
            except TooManyFiles as error:
                raise PeerRefused(f"it needs a commit log file that must be opened first, and this master {error}") from error
            except Damaged as damaged:
                # Consumers of all queues would wait for this slave. An elected master needs its report, to tell what is committed.
                if damaged.is_lasting and not self._config.elects:
                    raise PeerRefused(f"it needs a damaged record without an intact copy: {damaged}") from None
                raise
        body = checked[:size]
        self.end.next_offset += len(body)
        self._unsent = self.end.next_offset, checked[size:] or NO_BYTES
        return body

    def heartbeat(self, now: float) -> bytes:
        """An empty frame if one is due, else no bytes. A peer gets none before its first report."""
        if now < self.heartbeat_at:
            return b""
        self.heartbeat_at = now + self.heartbeat_s
        return b"" if self.end.next_offset < 0 else self.end.header(self.end.next_offset, 0)


@attrs.define
class MasterSessions:
    """All HA connections of a master, and the tokens that it gave out. It keeps `replicas` up to date."""

    config: BrokerConfig
    log: CommitLog
    replicas: Replicas
    clock: Callable[[], float]
    random_bits: Callable[[int], int]
    disconnect: Callable[[MasterSession, str], None]
    """Tells the driver to close a connection, and why."""
    on_ack: Callable[[], None]
    """Called when the replicas may hold more of the log."""
    on_lag: Callable[[], None] = lambda: None
    """Called after `on_ack`, and also when a slave left or may have fallen out of sync."""
    on_members: Callable[[], None] = lambda: None
    """Called when a slave came or left."""
    on_begin: Callable[[int], None] = lambda offset: None
    """Called with the offset at which a slave's log begins."""
    batch_bytes: int = BATCH_BYTES
    """The largest frame for an identified slave."""
    new_end: Callable[[int], MasterEnd] = MasterEnd
    """Chooses the protocol. It gets the largest frame for an Apache slave."""
    dismissed: str = attrs.field(init=False, default="")
    """Why this master serves no slave any more, or ""."""
    copied_from: int = attrs.field(init=False, default=0)
    """The highest offset at which a slave's log has begun. That slave's reports say nothing about earlier records."""
    begins: dict[int, int] = attrs.field(init=False, factory=dict)
    """Broker id -> the start of that slave's log, if it is known and the slave keeps this log."""
    _sessions: dict[MasterSession, None] = attrs.field(init=False, factory=dict)
    _tokens: Tokens[SlaveIdentity] = attrs.field(init=False, factory=Tokens)
    _accepted: int = attrs.field(init=False, default=0)

    # --- connections

    def accept(self, peer: Address) -> MasterSession:
        """Begin the session of a new connection. Raises `PeerRefused`."""
        if self.dismissed:
            raise PeerRefused(self.dismissed)
        now = self.clock()
        unidentified = [session for session in self._sessions if session.identity is None]
        # Peers that need a token must not use up the places of Apache's slaves in haTrustedAddresses, which have none.
        without_token = sum(not session.needs_token for session in unidentified)
        needs_token = self.config.needs_ha_token(peer[0]) or without_token >= UNIDENTIFIED_MAX
        if needs_token and len(unidentified) >= UNIDENTIFIED_MAX and not self._tokens.expected(now):
            raise PeerRefused(self._why_token(peer[0]))
        if needs_token and len(unidentified) >= UNIDENTIFIED_MAX + LATECOMERS_MAX:
            self._free_a_place()
        self._accepted += 1
        end = self.new_end(self.config.ha_transfer_batch_size)
        session = MasterSession(self.config, self.log, end, peer, self._accepted, now, needs_token=needs_token)
        self._sessions[session] = None
        if not needs_token:  # else any peer could raise the number of replicas that a send waits for
            self.replicas.report(None, peer[0], session.number, -1)
        return session

    def _free_a_place(self) -> None:
        """Drop one peer that owes its token: the oldest at the address with the most such peers.

        Peers that connect again and again could otherwise hold all places, and keep the expected slave out. An address that has asked for
        a token comes last, because that slave's TLS handshake may be under way.
        """
        waiting = [session for session in self._sessions if session.owes_token]
        slaves_addresses = self._tokens.askers(self.clock())
        waiting = [session for session in waiting if session.peer[0] not in slaves_addresses] or waiting
        oldest = oldest_of_busiest_ip({session: session.peer[0] for session in waiting})
        self.disconnect(oldest, "it has shown no token, and a newer connection needs its place")
        self.close(oldest)

    def receive(self, session: MasterSession, data: Buffer) -> bool:
        """Take bytes from a peer. True after its first report: the driver begins to send. Raises `PeerRefused`."""
        end = session.end
        before = session.end.acked
        if session in self._sessions and end.receive(data, self.log.max_phy):  # a replaced connection may still deliver a report
            if session.identity is None and (end.token is not None or session.needs_token or end.handshake):
                self._identify(session)
            # This is the peer's first report.
            if before < 0 <= end.acked:
                session.begin()
                self.slave_begins_at(session.skipped)
                self.on_members()
            # The slower of two slaves reports what is committed already, which needs no callback. But a hand-over waits for a slave's
            # report of the log's end.
            is_news = before < 0 or end.acked > self.replicas.settled or end.acked == self.log.max_phy
            if end.acked != before:
                self.replicas.report(session.broker_id, session.peer[0], session.number, end.acked)
                if is_news:
                    self.on_ack()
            if is_news:
                self.on_lag()
        session.heard(self.clock(), moved=end.acked != before)  # after the answers have left
        return before < 0 <= end.acked

    def slave_begins_at(self, offset: int) -> None:
        """Note that a slave's log begins at `offset`, so that it lacks the earlier records."""
        self.copied_from = max(self.copied_from, min(offset, self.log.max_phy))
        self.on_begin(min(offset, self.log.max_phy))

    def close(self, session: MasterSession) -> None:
        """The connection has ended: its reports no longer count."""
        if session in self._sessions:
            del self._sessions[session]
            # This peer has never counted. `on_members` asks the name servers, which a peer without credentials must not cause.
            if session.owes_token:
                return
            self.replicas.leave(session.broker_id, session.peer[0], session.number)
            self.on_lag()
            self.on_members()

    def dismiss(self, reason: str) -> None:
        """Drop all slaves and refuse new ones: this broker is no longer the master."""
        self.dismissed = reason
        for session in list(self._sessions):
            self.disconnect(session, reason)

    # --- identities

    def allow(self, registered: Mapping[str, int] | None) -> None:
        """Set how many unidentified peers may count at each ip (`Replicas.allow`)."""
        self.replicas.allow(registered)
        self.on_ack()
        self.on_lag()

    def connected(self, broker_id: int) -> SlaveIdentity | None:
        """The slave that is connected under this id."""
        return next((session.identity for session in self._sessions if session.broker_id == broker_id), None)

    def admitted(self) -> set[SlaveIdentity]:
        """The slaves that have a token, connected or not yet."""
        return self._tokens.expected(self.clock()) | {session.identity for session in self._sessions if session.identity is not None}

    def admit(self, identity: SlaveIdentity, ip: str) -> int:
        """Give a slave the token that it sends first on the HA port. Raises `PeerRefused` at the limit."""
        room = SLAVES_MAX - len(self.replicas.identified)
        if room <= 0:
            raise PeerRefused(TOO_MANY)
        # A token is negative, so that it is never taken for a reported offset.
        token = -1 - self.random_bits(62)
        self._tokens.give(token, identity, ip, self.clock(), room)
        return token

    def _identify(self, session: MasterSession) -> None:
        """Give the session the identity of its token or handshake, and close any older connection of that slave.

        Raises `PeerRefused`.
        """
        token = session.end.token
        ip, port = session.peer
        identity = self._named(session) if token is None else self._tokens.take(token, self.clock())
        if identity is None:
            raise PeerRefused(f"it sent {token}, which is neither an offset nor a valid token")
        for other in [other for other in self._sessions if other.broker_id == identity.broker_id]:
            self.disconnect(other, f"id {identity.broker_id} has connected again from {ip}:{port}")
            self.close(other)
        self.replicas.leave(None, ip, session.number)
        self.replicas.report(identity.broker_id, ip, session.number, -1)
        session.identity = identity
        session.broker_id = identity.broker_id
        if token is not None:
            session.end.batch_bytes = self.batch_bytes

    def _named(self, session: MasterSession) -> SlaveIdentity:
        """The identity in the handshake of an Apache slave. It has no store id, and it cannot replace a slave that showed a token."""
        handshake = session.end.handshake
        if handshake is None or session.needs_token:
            raise PeerRefused(self._why_token(session.peer[0]))
        other = self.connected(handshake.broker_id)
        if other is not None and other.store_id:
            raise PeerRefused(f"it uses brokerId={handshake.broker_id}, which the slave at {other.address} has already")
        if other is None and len(self.replicas.identified) >= SLAVES_MAX:
            raise PeerRefused(TOO_MANY)
        return SlaveIdentity(handshake.broker_id, session.peer[0], "", handshake.from_last_file)

    def has_replica(self, start: int, end: int) -> bool:
        """Whether a connected slave in `begins` has this part of the log, and can be elected."""
        acks = self.replicas.identified
        return any(self.begins[one] <= start and acks.get(one, -1) >= end for one in self.begins.keys() - self.learners())

    def learners(self) -> set[int]:
        """The ids of the slaves that neither count nor can be elected."""
        declared = {one.broker_id for one in self._sessions if one.broker_id and one.end.handshake and one.end.handshake.learner}
        return declared | self.replicas.standbys

    def is_standby(self, session: MasterSession) -> bool:
        return session.broker_id in self.replicas.standbys

    def _why_token(self, ip: str) -> str:
        """The reason for refusing a peer at this address that has shown no token."""
        if self.config.enable_dleger_commit_log:
            return "enableDLegerCommitLog=true: only the trmq brokers in dLegerPeers may copy the log"
        if self.config.needs_ha_token(ip):
            key = "haTokenRequired" if self.config.ha_token_required else "authenticationEnabled"
            return f"{key}=true: only a trmq slave with a token may copy the log; list an Apache slave in haTrustedAddresses"
        return f"{UNIDENTIFIED_MAX} peers without a token are connected, which is the limit; trmq slaves can still connect"

    # --- retention

    def _retained_for(self) -> list[MasterSession]:
        """The sessions for which retention keeps the log. Standbys are left out, because a slow one must not fill this disk."""
        return [session for session in self._sessions if not self.is_standby(session)]

    def needed_from(self) -> int:
        """The lowest offset that a slave still has to get. A slave that got nothing since the last call does not count."""
        needed = self.log.max_phy
        for session in self._retained_for():
            if 0 <= session.end.next_offset != session.retained_from:
                needed = min(needed, session.end.next_offset)
            session.retained_from = session.end.next_offset
        return needed

    def needed_by_new_slaves(self) -> int:
        """The lowest offset still to send to the slaves that began after the last call of `needed_from`."""
        offsets = (session.end.next_offset for session in self._retained_for() if session.retained_from < 0 <= session.end.next_offset)
        return min(offsets, default=self.log.max_phy)
