"""The master's HA port: the Trio tasks that carry bytes for `MasterSessions`.

    commit ─▶ each slave that is up to date gets the new frame in the same step, without a task switch
    a slave is behind, or its transport is full ─▶ its own task sends frame by frame from the log; nothing is buffered for it
    a standby is up to date ─▶ its own task waits `STANDBY_BATCH_S`, and sends the records of that time in one frame
    report ─▶ `Replicas` ─▶ `on_ack` ─▶ the answers that waited for it leave

Source: ref:ha#1; `DefaultHAService`, `DefaultHAConnection`. Upholds P-HA-2, P-HA-4, P-HA-6, P-ACK-1.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import attrs
import trio

from trmq.config import BrokerConfig
from trmq.errors import DiskFailed
from trmq.host import Address, Host
from trmq.log import StoreService
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.replica.transfer import MasterEnd
from trmq.runtime.nursery import first_cause, name_task_after
from trmq.runtime.signals import Broadcast, Signal

from .master_session import MasterSession, MasterSessions
from .quorum import Quorum, Replicas
from .rate import Rate
from .repeat_filter import RepeatFilter
from .transfer import PeerRefused

logger = logging.getLogger("trmq.replica")

COPY_BYTES_MAX = 64 * 1024
"""A body up to this size is copied behind its header. A larger one is sent straight from the mapped log."""
READ_BYTES = 4096
STANDBY_BATCH_S = 0.2
"""A standby gets the records of this time together. A frame and a report for each commit would delay the sends, although none waits for
a standby."""


@attrs.frozen
class SlaveStatistics:
    """One connected slave. Offsets are bytes of the log. `broker_id` is None for an unidentified slave."""

    address: str
    broker_id: int | None
    acked: int
    sent: int
    bytes_sent: int
    bytes_per_second: int
    broker_address: str = ""
    """Where clients reach an identified slave."""


class _SlaveConnection:
    """The stream of one session, with a reader task and a writer task.

    Frames are sent either by a commit (`push`) or by the writer task. `_busy` says which of the two may send.
    """

    def __init__(self, host: Host, stream: trio.abc.Stream, sessions: MasterSessions, session: MasterSession) -> None:
        self.session = session
        self.reason = ""
        """Why the connection ended."""
        self._host = host
        self._stream = stream
        self._sessions = sessions
        self._scope = trio.CancelScope()
        self._gathering = trio.CancelScope()
        """The writer's wait for a standby's batch."""
        self._silence = trio.CancelScope()
        """The reader's scope. It expires when the slave has been silent for too long."""
        self._wake_writer = Signal()
        self._busy = True
        """The writer is sending, or the slave has not reported yet. A commit sends nothing then."""
        self._unsent: list[memoryview] = []
        self._rate = Rate(trio.current_time())

    async def run(self, answered: Callable[[int], Awaitable[None]]) -> None:
        """Serve the slave until the connection ends. See `Master` for `answered`."""
        with self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, answered)
                self.drop(await self._read())

    def drop(self, reason: str) -> None:
        """End the connection. The first reason is kept."""
        self.reason = self.reason or reason
        self._scope.cancel()

    async def _read(self) -> str:
        """Read reports until the connection ends, and return the reason."""
        with trio.move_on_at(self.session.deadline) as self._silence:
            while data := await self._stream.receive_some(READ_BYTES):
                if (rest := self._on_read(data)) is not None:
                    await rest()
            return "closed by the slave"
        return f"the slave sent nothing for {self.session.silence_s:g} s"

    def _on_read(self, data: bytes | bytearray) -> Callable[[], Awaitable[None]] | None:
        """Pass the slave's bytes to the session. At the start of a connection, it returns work that must end before the next read."""
        session = self.session
        deadline = self.session.deadline
        begins = self._sessions.receive(session, data)
        if deadline != session.deadline:
            self._silence.deadline = session.deadline
        return partial(self._greet, begins=begins) if begins or session.end.reply else None

    async def _greet(self, *, begins: bool) -> None:
        """Answer the slave's handshake, if it has sent one. With `begins`, its first report has come, and the writer starts."""
        session = self.session
        if session.end.reply:
            reply = session.end.reply
            session.end.reply = b""
            await self._stream.send_all(reply)
        if begins:
            logger.info(
                "slave %s follows from offset %d; this master's log ends at %d",
                session.name,
                session.end.next_offset,
                self._sessions.log.max_phy,
            )
            self._wake_writer.set()

    def push(self) -> None:
        """Send the new bytes from inside a commit, if all earlier ones are sent. Never raises, never waits."""
        if self._busy:
            return
        try:
            if not self._sessions.is_standby(self.session) and self._send_frame():
                return
        except (trio.BrokenResourceError, PeerRefused) as error:
            self.drop(str(error))
        except Damaged:
            pass  # the writer waits for the repair
        self._busy = True
        self._wake_writer.set()

    def _send_frame(self) -> bool:
        """Send one frame without waiting. True if the whole log is sent. Bytes that the transport did not take stay in `_unsent`."""
        frame = self.session.next_frame(self._sessions.clock())
        if frame is None:
            return True
        header, body = frame
        is_copied = len(body) <= COPY_BYTES_MAX
        first = header + body if is_copied else header
        if (sent := self._host.send_now(self._stream, first)) < len(first):
            self._unsent = [memoryview(first)[sent:]] if is_copied else [memoryview(first)[sent:], body]
            return False
        if not is_copied and (sent := self._host.send_now(self._stream, body)) < len(body):
            self._unsent = [body[sent:]]
            return False
        return self.session.end.next_offset >= self._sessions.log.max_phy

    async def _write(self, answered: Callable[[int], Awaitable[None]]) -> None:
        """Send the frames that a commit could not send, and heartbeats."""
        await self._wake_writer.wait()  # for the first report
        # An empty slave skips the older log. Its reports would acknowledge records that it lacks, so no answer may still wait for those.
        if self.session.skipped:
            await answered(self.session.skipped)
        while True:
            while self._unsent:
                await self._stream.send_all(self._unsent.pop(0))
            if await loaded(self._host.disk, self._send_frame, is_patient=self._sessions.config.elects):
                await self._idle()
            else:
                await trio.lowlevel.checkpoint()

    async def _idle(self) -> None:
        """Leave the stream to commits until one needs the writer, or a heartbeat is due."""
        self._busy = False
        with trio.move_on_at(self.session.heartbeat_at):
            await self._wake_writer.wait()
        # A commit has woken the writer for a standby. Let more records gather.
        if self._busy and self._sessions.is_standby(self.session):
            with trio.CancelScope() as self._gathering:
                await trio.sleep(STANDBY_BATCH_S)
        if not self._busy and (frame := self.session.heartbeat(trio.current_time())):
            self._unsent = [memoryview(frame)]
        self._busy = True

    def send_heartbeat(self) -> None:
        """Make the next heartbeat due now."""
        self.session.heartbeat_at = trio.current_time()
        if not self._busy:
            self._wake_writer.set()

    def end_batch(self) -> None:
        """Stop gathering records for a standby, so that they are sent now."""
        self._gathering.cancel()

    def statistics(self) -> SlaveStatistics:
        session = self.session
        ip, port = self.session.peer
        sent = max(0, session.end.next_offset)
        rate = self._rate.sample(trio.current_time(), session.bytes_sent)
        return SlaveStatistics(
            address=f"{ip}:{port}",
            broker_id=session.broker_id,
            acked=session.end.acked,
            sent=sent,
            bytes_sent=session.bytes_sent,
            bytes_per_second=rate,
            broker_address="" if session.identity is None else session.identity.address,
        )


class Master:
    """Serves the HA port: it accepts slaves, and sends them the log.

    `answered(end)` returns when no answer to a client waits for the log up to `end`. `MasterSessions` explains the other callbacks.
    """

    def __init__(
        self,
        host: Host,
        config: BrokerConfig,
        service: StoreService,
        replicas: Replicas,
        *,
        on_ack: Callable[[], None],
        on_lag: Callable[[], None],
        on_members: Callable[[], None],
        on_begin: Callable[[int], None],
        answered: Callable[[int], Awaitable[None]],
        new_end: Callable[[int], MasterEnd],
    ) -> None:
        self._on_ack = on_ack
        self._acked = Broadcast()
        log = service.store.log
        clock = trio.lowlevel.current_clock().current_time
        bits = host.secret_bits
        self.sessions = MasterSessions(
            config, log, replicas, clock, bits, self._disconnect, self._ack, on_lag, on_members, on_begin, new_end=new_end
        )
        self.refused = 0
        """The number of refusals of peers so far."""
        self.last_refusal = ""
        self._last_refused = ""
        """The name of the peer in `last_refusal`."""
        self._host = host
        self._service = service
        self._answered = answered
        self._repeats = RepeatFilter()
        self._connections: dict[MasterSession, _SlaveConnection] = {}

    async def run(self, address: Address, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen for slaves until cancelled. Raises `ConfigError` if the port is not available."""
        listeners = list(await self._host.listen(address, key="haListenPort"))
        with self._service.cleaner.policy.keeping_for(self.sessions), self._service.written.watching(self._push):
            task_status.started(self._host.bound(listeners[0]))
            await trio.serve_listeners(self._serve, listeners)

    def set_standbys(self, broker_ids: frozenset[int]) -> None:
        """Set which slaves are standbys. Gathered records leave at once, because sends may now wait for a former standby."""
        self.sessions.replicas.set_standbys(broker_ids)
        for connection in self._connections.values():
            connection.end_batch()

    async def log_copied(self) -> None:
        """Return when as many slaves as are connected now hold the whole log, which may still grow."""
        sessions = self.sessions
        quorum = Quorum(1 + sessions.replicas.connected)
        while sessions.replicas.held(quorum) < sessions.log.max_phy:
            await self._acked.wait()

    async def log_copied_by(self, broker_id: int) -> None:
        """Return when the slave with this id holds the whole log, which may still grow."""
        while self.sessions.replicas.identified.get(broker_id, -1) < self.sessions.log.max_phy:
            await self._acked.wait()

    def send_heartbeats(self) -> None:
        """Tell the slaves at once how far the log is committed."""
        for connection in self._connections.values():
            connection.send_heartbeat()

    def _ack(self) -> None:
        self._on_ack()
        self._acked.notify_all()

    def _push(self, _end: int) -> None:
        """Offer the bytes of a commit to each slave."""
        for connection in self._connections.values():
            connection.push()

    def _disconnect(self, session: MasterSession, reason: str) -> None:
        if session in self._connections:
            self._connections.pop(session).drop(reason)

    async def _serve(self, stream: trio.abc.Stream) -> None:
        session = self._accept(stream)
        if session is None:
            return
        connection = self._connections[session] = _SlaveConnection(self._host, stream, self.sessions, session)
        name_task_after(connection.run)
        try:
            await connection.run(self._answered)
        except BaseExceptionGroup as group:
            connection.drop(self._reason(session, group))
        finally:
            self._connections.pop(session, None)
            self.sessions.close(session)
        if session.end.next_offset >= 0:  # its arrival was logged
            logger.info("slave %s is gone: %s", session.name, connection.reason or "shut down")

    def _accept(self, stream: trio.abc.Stream) -> MasterSession | None:
        """Begin the session of a new connection. None if the peer is refused, or is gone already."""
        try:
            peer = self._host.ends(stream)[1]
            session = self.sessions.accept(peer)
        except OSError:
            return None
        except PeerRefused as error:
            self.refuse(peer[0], str(error))
            return None
        for ip, count, allowed in self.sessions.replicas.surplus():
            if self._repeats.is_new(f"surplus connections from:{ip}", trio.current_time()):
                text = (
                    "%d HA connections from %s, of which %d count as slaves: the others do not count as replicas for a send, because "
                    "they have no broker id, and this master knows of no further slave at that IP address"
                )
                logger.warning(text, count, ip, allowed)
        return session

    def _reason(self, session: MasterSession, group: BaseExceptionGroup[BaseException]) -> str:
        """Why a connection ended. An error that the peer did not cause is raised again."""
        of_peer, rest = group.split((PeerRefused, trio.BrokenResourceError, trio.ClosedResourceError))
        if rest is not None:
            raise rest.split(DiskFailed)[0] or rest
        assert of_peer is not None
        error = first_cause(of_peer)
        identity = session.identity
        if isinstance(error, PeerRefused):
            self.refuse(session.peer[0] if identity is None else f"{identity.address} (id {identity.broker_id})", str(error))
        return str(error)

    def refuse(self, name: str, reason: str) -> None:
        """Count and log the refusal of a peer, at the HA port or when it asked to join."""
        self.refused += 1
        self._last_refused = name
        self.last_refusal = f"this master refused replication to {name}: {reason}"
        if self._repeats.is_new(self.last_refusal, trio.current_time()):
            logger.warning("%s", self.last_refusal)

    def forget_refusal(self, name: str) -> None:
        """Clear `last_refusal` if it is about this peer, which may follow now.

        A former master, for example, is refused only until it has truncated its log.
        """
        if name == self._last_refused:
            self.last_refusal = ""

    def statistics(self) -> list[SlaveStatistics]:
        """The state of each connected slave, without the standbys."""
        return [connection.statistics() for session, connection in self._connections.items() if not self.sessions.is_standby(session)]
