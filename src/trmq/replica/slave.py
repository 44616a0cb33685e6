"""The slave's Trio tasks: find the master, connect, append and report as `SlaveSession` decides, and connect again.

    master ─▶ SlaveSession ─▶ follower.append ─▶ report ─▶ dispatch          one step, unless dispatch is deferred or far behind
                                                 under SYNC_FLUSH both wait for the flush

`find` names the master (`trmq.broker.membership.joining.joining`), or raises `CannotFollow` with the message that `trmq ha status` shows.

Source: ref:ha#1; `DefaultHAClient`. Upholds P-HA-1, P-HA-3, P-HA-5, P-HA-6, P-SLV-1.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, TypeAlias

import attrs
import trio

from trmq.config import BrokerConfig
from trmq.errors import DiskFailed, DiskFull, RemoteProtocolError, ReplicaError, Unreadable
from trmq.host import Host, WouldBlock, priority_switch
from trmq.log import StoreService
from trmq.log.base.retention import copying_stops
from trmq.log.follower import Follower
from trmq.runtime.nursery import first_cause
from trmq.runtime.signals import Signal
from trmq.tls import without_tls

from .deferral import Deferral
from .dispatcher import Dispatcher
from .rate import Rate
from .repeat_filter import RepeatFilter
from .slave_session import Backoff, CannotFollow, MasterAddress, SlaveSession, TruncationNeeded

logger = logging.getLogger("trmq.replica")

NO_TLS = (
    "this slave uses TLS, but the master at {} gave it no token: if that is Apache's broker, whose HA port has no TLS, allow plain "
    "replication with haTrustedAddresses={}"
)
CONNECT_S = 3.0
READ_BYTES = 1 << 20
Rest: TypeAlias = Callable[[], Awaitable[None]]
"""The part of a read's work that has to wait. It must end before the next read."""


@attrs.frozen
class LinkStatistics:
    """The state of a slave's link. `problem` is "" if there is none. Times are ms since the epoch, 0 for never."""

    master: str
    connected: bool
    problem: str
    end: int
    """The end of the slave's log."""
    waiting: int
    """The bytes that are copied and may be dispatched, but are not yet."""
    last_read_ms: int
    last_write_ms: int
    bytes_per_second: int
    ha_address: str


NO_ROOM_BYTES = 1 << 20
"""A disk with less free space than this explains a failed write."""
FULL_DISK_S = 60.0
"""After this time, a slave tries a full disk again, even if it has no more room."""


class _FullDisk(NamedTuple):
    error: str
    free_bytes: int
    until: float


class Reporter:
    """Writes the reports of one session: at once if the transport takes them, else from its task."""

    def __init__(self, host: Host, service: StoreService, stream: trio.abc.Stream, session: SlaveSession) -> None:
        self._host = host
        self._service = service
        self._stream = stream
        self._session = session
        self._unsent = b""
        self._sending = False
        self._wake = Signal()

    def report(self) -> None:
        """Tell the master how much of the log this slave has, unless the master knows that already."""
        if data := self._session.report(self._service.store.flushed, self._service.durable_flushed):
            self.send(data)

    def send(self, data: bytes) -> None:
        """Send bytes without waiting. `run` sends what the transport does not take."""
        self._unsent += data
        if self._sending:
            return
        try:
            sent = self._host.send_now(self._stream, self._unsent)
        except trio.BrokenResourceError:
            sent = 0  # the reader gets the error too
        self._unsent = self._unsent[sent:]
        if self._unsent:
            self._wake.set()

    async def run(self) -> None:
        """Send the bytes that the transport did not take at once, and heartbeats."""
        while True:
            with trio.move_on_at(self._session.heartbeat_at):
                await self._wake.wait()
            while self._unsent:
                data = self._unsent
                self._unsent = b""
                self._sending = True
                await self._stream.send_all(data)
            self._sending = False
            if data := self._session.heartbeat(self._service.store.flushed, self._service.durable_flushed):
                self.send(data)


@attrs.define(slots=False, eq=False)
class Slave:
    """Copies a master's log into the store, and connects again whenever the connection ends.

    `find` names the master. `changed` is called when a connection begins or ends. `master_is_full` asks whether the master refuses
    sends, or needs this slave to free space. `has_readers` says whether held requests wait for messages.
    """

    _host: Host
    _config: BrokerConfig
    _service: StoreService
    _follower: Follower
    _find: Callable[[], Awaitable[MasterAddress]]
    _changed: Callable[[], None]
    _master_is_full: Callable[[], Awaitable[bool]]
    _has_readers: Callable[[], bool]

    def __attrs_post_init__(self) -> None:
        self.master: MasterAddress | None = None
        """The master that this slave is connected to."""
        self.problem = "not connected yet"
        """For the operator: why this slave follows no master, or ""."""
        self.deferral = Deferral(self._service.store.log.segment_size, self._has_readers)
        self._dispatcher = Dispatcher(self._follower, self.deferral)
        self._session: SlaveSession | None = None
        """The current session, or the last one."""
        self._reporter: Reporter | None = None
        self._clock = trio.lowlevel.current_clock().current_time
        self._read_at = 0.0
        self._rate = Rate(self._clock())
        self._repeats = RepeatFilter()
        self._retry = Signal()
        self._backoff = Backoff()
        self._link = trio.CancelScope()
        """The scope of the present connection, or of the attempt to connect. `reconnect` cancels it."""
        self._silence = trio.CancelScope()
        """The reader's scope. It expires when the master has been silent for too long."""
        self._no_room_for: tuple[str, int] | None = None
        """The name and epoch of the master whose next records need a segment for which the disk was too full."""
        self._full: _FullDisk | None = None
        """Set when a write has failed on a disk without free space."""

    async def run(self) -> None:
        """Follow until cancelled. Raises `TruncationNeeded`, `DiskFailed`."""
        with self._service.flushed.watching(self._flushed):
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._dispatcher.run)
                    await self._follow_for_ever()
            except BaseExceptionGroup as group:
                raise first_cause(group) from None
            finally:
                self.deferral.take()  # the end of the role dispatches them, and a late request must not touch the next role's store

    async def _follow_for_ever(self) -> None:
        """Find the master and follow it, again and again, with a pause after each attempt."""
        while True:
            before = self._follower.end
            since = self._clock()
            self._retry.clear()
            try:
                await self._service.settle()
                if self._follower.waiting:  # the last connection ended between a write and its dispatch
                    self._dispatcher.work.set()
                await self._follow(await self._find())
            except TruncationNeeded:
                raise
            except (ReplicaError, RemoteProtocolError, DiskFull, Unreadable, OSError, trio.BrokenResourceError) as error:
                self._set_problem(str(error))
                if isinstance(error, DiskFull):
                    self._note_full_disk(error)
            self.dispatch_deferred()  # a promotion may follow
            with trio.move_on_after(self._pause_s(self._clock() - since, log_grew=self._follower.end != before)):
                await self._retry.wait()

    def _note_full_disk(self, error: DiskFull) -> None:
        """Remember the free space at a failed write, if that was the cause. A quota or a lack of descriptors shows in no measurement."""
        total, free = self._space()
        self._full = _FullDisk(str(error), free, self._clock() + FULL_DISK_S) if total and free < NO_ROOM_BYTES else None

    def _check_full_disk(self) -> None:
        """Raise `CannotFollow` while the disk has no more room than at the last failed write.

        Otherwise this slave would connect, fail and leave every few seconds, and both brokers would log that.
        """
        if (full := self._full) is not None and self._clock() < full.until:
            total, free = self._space()
            if total and free <= full.free_bytes:
                raise CannotFollow(full.error)
        self._full = None

    def _space(self) -> tuple[int, int]:
        return self._host.disk.space(self._service.store.config.commit_log_path)

    def _pause_s(self, attempt_s: float, *, log_grew: bool) -> float:
        return self._backoff.pause_s(attempt_s, log_grew=log_grew)

    def dispatch_deferred(self) -> None:
        """Dispatch the copied records whose dispatch was deferred. Call this before looking at the queues."""
        self.deferral.asked_at = self._clock()
        self._dispatcher.dispatch_deferred()

    async def reached(self, end: int, usable_end: Callable[[], int]) -> None:
        """Wait until `usable_end` has reached this log offset. It must grow only with dispatch, and with the master's frames."""
        self.dispatch_deferred()
        while usable_end() < end:
            await self._dispatcher.stepped.wait()
            self.dispatch_deferred()

    def try_sooner(self) -> None:
        """End the pause before the next attempt."""
        self._retry.set()

    def reconnect(self) -> None:
        """End the connection, and find the master again."""
        self._link.cancel()

    def _set_problem(self, problem: str) -> None:
        if problem != self.problem and self._repeats.is_new(problem, self._clock()):
            logger.warning("not following a master: %s; this slave keeps trying", problem)
        self.problem = problem

    async def finish(self) -> None:
        """Dispatch the remaining records, after `run` has ended."""
        await self._dispatcher.finish()

    # --- one connection

    async def _follow(self, master: MasterAddress) -> None:
        """Connect to this master, and copy its log until the connection ends."""
        # The disk was too full for this master's next segment. Check that before connecting, or the master would count this slave for a
        # moment, again and again.
        if self._no_room_for == (master.name, master.epoch):
            await self._check_room(master)
        self._check_full_disk()
        if master.token is None or (self._session is not None and self._session.unproven is not None):
            # A checkpoint must cover the record that `find` has fetched, or the unproven records of the last connection.
            await self.prove()
        stream = await self._connect(master)
        try:
            session, reporter = self._hello(stream, master)
            async with trio.open_nursery() as nursery:
                self._link = nursery.cancel_scope
                nursery.start_soon(reporter.run)
                await self._read(stream, session, reporter)
        except BaseExceptionGroup as group:
            raise first_cause(group.split(DiskFailed)[0] or group) from None  # a failed disk comes first
        finally:
            was = self.master
            self.master = None
            self._reporter = None
            if was is not None:
                self._changed()
            await trio.aclose_forcefully(stream)

    async def _connect(self, master: MasterAddress) -> trio.abc.Stream:
        """Open the connection to the master's HA port. Raises `CannotFollow` or `OSError`."""
        address = master.ha_address
        host = self._host
        # A master that gives no token is taken for Apache's, whose HA port has no TLS. The operator must allow a plain connection.
        if master.token is None and self._config.dials_tls:
            if address[0] not in self._config.ha_trusted_ips:
                raise CannotFollow(NO_TLS.format(master.name, address[0]))
            host = without_tls(host)
        with trio.move_on_after(CONNECT_S) as self._link:
            return await host.connect(address)
        raise CannotFollow(f"no connection to {address[0]}:{address[1]} within {CONNECT_S:g} s")

    def _new_session(self, master: MasterAddress) -> SlaveSession:
        return SlaveSession(self._config, self._service.store.log, master, self._follower.end, self._clock)

    def _hello(self, stream: trio.abc.Stream, master: MasterAddress) -> tuple[SlaveSession, Reporter]:
        """Begin a session on a new connection: send the token and the first report, and announce that this slave follows."""
        service = self._service
        session = self._session = self._new_session(master)
        reporter = self._reporter = Reporter(self._host, service, stream, session)
        reporter.send(session.hello(service.store.flushed, service.durable_flushed))
        self.master = master
        self.problem = ""
        self._repeats = RepeatFilter()
        end = self._follower.end
        logger.info("following %s %s", master.name, "with an empty log" if end is None else f"from offset {end}")
        self._changed()
        return session, reporter

    async def _read(self, stream: trio.abc.Stream, session: SlaveSession, reporter: Reporter) -> None:
        """Copy what the master sends. Raises `CannotFollow` when the master closes the connection or falls silent."""
        set_priority = priority_switch(stream)
        with trio.move_on_at(session.deadline) as self._silence:
            while data := await stream.receive_some(READ_BYTES):
                if (rest := self._on_read(session, reporter, data)) is not None:
                    await rest()
                # Under SYNC_FLUSH, the report waits for the task that flushes.
                set_priority(not session.sync_flush and self.deferral.is_left_alone())
            raise CannotFollow("the master closed the replication connection: it stopped, or it refused this slave and logged why")
        raise CannotFollow(f"the master sent nothing for {session.silence_s:g} s")

    def _on_read(self, session: SlaveSession, reporter: Reporter, data: bytes | bytearray) -> Rest | None:
        """Append, report and dispatch the records of one read. Returns the work that has to wait; the usual read leaves none."""
        found = session.receive(data)
        if found is not None and (rest := self._append(session, reporter, *found)) is not None:
            return partial(self._finish_read, rest, session, found, len(data))
        self._after_report(session, found, len(data))
        return None

    async def _finish_read(self, rest: Rest, session: SlaveSession, found: tuple[int, memoryview], read_size: int) -> None:
        """Finish a read whose append or report has to wait."""
        self.deferral.appended(*found, self._clock())  # first, because a flush may let them be dispatched meanwhile
        await rest()
        self._after_report(session, None, read_size)

    def _after_report(self, session: SlaveSession, found: tuple[int, memoryview] | None, read_size: int) -> None:
        """Move the silence deadline, count the read, and dispatch. This comes after the report, because a producer waits for that."""
        now = self._read_at = self._clock()
        deadline = session.deadline
        session.heard(now)
        if deadline != session.deadline:
            self._silence.deadline = session.deadline
        if found is not None:
            self.deferral.appended(*found, now)
        self._dispatcher.bytes_received += read_size
        self._dispatch(session, read_size)

    def _dispatch(self, session: SlaveSession, read_size: int) -> None:
        if not session.sync_flush:
            self._dispatcher.after_read(read_size)

    def _append(self, session: SlaveSession, reporter: Reporter, offset: int, records: memoryview) -> Rest | None:
        """Append copied records, and report them if that needs no wait. Otherwise it returns the rest of the work.

        Under SYNC_FLUSH, `_flushed` sends the report.
        """
        if self._follower.needs_segment(records):
            return partial(self._append_to_new_segment, session, reporter, offset, records)
        try:
            self._follower.append(offset, records)
        except WouldBlock:
            return partial(self._settle_and_report, session, reporter)
        store = self._service.store
        marked = self._service.durable_flushed
        # Recovery would drop these records: no checkpoint says yet where this log begins, or a record looks like a torn write.
        if marked < store.log.min_phy or session.unproven is not None:
            return partial(self._prove_and_report, session, reporter)
        if not session.sync_flush and (report := session.report(store.flushed, marked)):
            reporter.send(report)
        return None

    async def _append_to_new_segment(self, session: SlaveSession, reporter: Reporter, offset: int, records: memoryview) -> None:
        """Append and report records that need a new segment. Raises `CannotFollow` if the disk is too full for one."""
        if self._follower.end is not None:
            await self._check_room(session.master)
        await self._host.disk.ready()
        try:
            self._follower.append(offset, records)
        except WouldBlock:
            await self._service.settle()
        await self._prove_and_report(session, reporter)

    async def _settle_and_report(self, session: SlaveSession, reporter: Reporter) -> None:
        await self._service.settle()
        await self._prove_and_report(session, reporter)

    async def _prove_and_report(self, session: SlaveSession, reporter: Reporter) -> None:
        """Report the appended records, once the next start would keep them."""
        service = self._service
        if service.durable_flushed < service.store.log.min_phy:  # the flush saves a checkpoint that says where this log begins
            await service.flush()
        if unproven := session.unproven is not None:
            await self.prove()
        if unproven or not session.sync_flush:
            reporter.report()

    async def _check_room(self, master: MasterAddress) -> None:
        """Raises `CannotFollow` if the disk is too full for another segment.

        The slave goes on if its master is full too. Such a master refuses sends and writes only what it needs to free space, and those
        writes wait for its slaves.
        """
        config = self._service.config
        why = copying_stops(config, self._host.disk.usage(config.commit_log_path))
        if why is not None and await self._master_is_full():
            why = None
        self._no_room_for = None if why is None else (master.name, master.epoch)
        if why is not None:
            raise CannotFollow(why)

    async def prove(self) -> None:
        """Flush the log, and save a checkpoint at its end.

        Apache's broker accepts properties with zeros. Without the checkpoint, recovery would mistake those for a lost sector.
        """
        if await self._service.flush() > self._service.durable_flushed:
            await self._service.save_marks()
        if self._session is not None:
            self._session.unproven = None

    def _flushed(self, _end: int) -> None:
        """Called after each flush. Under SYNC_FLUSH, the flushed records are reported and dispatched now."""
        if self._service.config.sync_flush:
            if self._reporter is not None:
                self._reporter.report()
            self._dispatcher.after_flush()

    def statistics(self) -> LinkStatistics:
        master = self.master
        session = self._session
        now = self._clock()
        wrote_at = 0.0 if session is None else session.heartbeat_at - session.heartbeat_s
        read_ms, wrote_ms = (self._host.wall_ms() - int((now - at) * 1000) if at else 0 for at in (self._read_at, wrote_at))
        name = "" if master is None else master.name
        end = self._service.store.max_phy
        waiting = self._follower.waiting
        rate = self._rate.sample(now, self._dispatcher.bytes_received)
        ha_address = "" if master is None else "{}:{}".format(*master.ha_address)
        return LinkStatistics(
            master=name,
            connected=master is not None,
            problem=self.problem,
            end=end,
            waiting=waiting,
            last_read_ms=read_ms,
            last_write_ms=wrote_ms,
            bytes_per_second=rate,
            ha_address=ha_address,
        )
