"""The slave's role: join the master (`joining`), copy its log, and follow its tables (`copies`).

`SlaveRole` connects these parts for one round. Its subclasses are `ManualSlave` and `failover.slave.ElectedSlave`.

Source: ref:ha#3; `SlaveSynchronize`, `DefaultHAClient`. Upholds P-META-1, P-META-2, P-HA-1.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.membership.copies.progress_copy import ProgressCopy
from trmq.broker.membership.copies.table_follower import APACHE_PERIOD_S, RETRY_S, TableFollower
from trmq.broker.membership.copies.table_source import TableSource
from trmq.broker.membership.copies.topic_copy import TopicCopy
from trmq.broker.membership.joining.joining import Joining
from trmq.broker.membership.joining.member_client import TABLE_BYTES_MAX
from trmq.broker.services.changes.base import Changes
from trmq.broker.serving.positions.divergence import follow_divergences
from trmq.broker.serving.server.refusals import as_slave
from trmq.broker.serving.server.requests import handlers
from trmq.broker.serving.upkeep.topic_removal import end_with_log
from trmq.broker.state.round import Handler, RoleHandlers, Round
from trmq.broker.tables import divergences, offsets
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.errors import CorruptRecord, DiskFull, Unreadable
from trmq.log.base.index_files import CorruptIndex
from trmq.log.follower import Follower
from trmq.remoting import Answer, Connection, Limits, RemotingClient
from trmq.replica.slave import Slave
from trmq.replica.slave_session import MasterAddress, TruncationNeeded, repair_for
from trmq.runtime.nursery import first_cause
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.frame import ANSWER_HEADER_BYTES_MAX
from trmq.wire.headers.replica import MetadataChanged

from .rate_reports import RateReports

logger = logging.getLogger("trmq.replica")


class SlaveRole:
    """One round of a broker as a slave. `state.round.Role` describes the methods."""

    def __init__(self, round_: Round, reader: ChangeReader) -> None:
        broker = round_.broker
        opened = round_.opened
        assert broker.is_slave
        assert reader.position <= opened.store.max_phy, "the next records would be skipped"
        self._broker = broker
        self._opened = opened
        self._round = round_
        self._reader = reader
        self.follower = Follower(opened.store, broker.deleted.covers)
        self._joining = self._new_joining()
        self.slave = self._new_slave()
        self._source = TableSource(broker.config, opened.store_service, self._joining, self.slave)
        deletions = opened.deletion_copy()
        self.topics = TopicCopy(opened.store, broker.topics, broker.deleted, deletions.forget, self._source, opened.failover)
        self._progress = ProgressCopy(
            service=opened.store_service,
            table=broker.offsets,
            delayed=opened.delay,
            deleted=broker.deleted,
            metadata=broker.metadata,
            source=self._source,
            follower=self.follower,
            elects=broker.config.elects,
        )
        self.tables = TableFollower(
            broker.tables,
            broker.metadata,
            reader,
            self.slave,
            self._source,
            self.topics,
            self._progress,
            self._applicable_end,
            self._entry_count,
            self._after_copy,
            lambda: opened.group_file.known.awaits_tables,
        )
        deletions.on_deleted = self.tables.deleted
        self.changes = Changes(broker.tables, broker.deleted, broker.metadata)
        self.clean_as_slave = self.tables.clean_unused
        self._hung_up = Signal()
        """The connection to the master's client port has closed."""
        self._noting = trio.Lock()
        """Lets only one task at a time run `_note_role`."""
        self._advanced = Signal()
        """Wakes `_regain_tail`: a link has begun, or the log has grown."""
        self._install(round_)

    def _new_joining(self) -> Joining:
        return Joining(self._round, self.follower)

    def _new_slave(self) -> Slave:
        broker = self._broker
        return Slave(
            broker.host,
            broker.config,
            self._opened.store_service,
            self.follower,
            self._find,
            self._link_changed,
            self._master_is_full,
            self._has_readers,
        )

    def _has_readers(self) -> bool:
        """Whether a held request waits for messages. The slave then defers no dispatch."""
        return len(self._broker.holds.holds) > 0

    async def _master_is_full(self) -> bool:
        return await self._source.master_is_full()

    def _install(self, round_: Round) -> None:
        """Point the broker's callbacks to this round's objects."""
        broker = round_.broker
        broker.registration.on_master = self.slave.try_sooner
        broker.metadata.register(offsets.PATH, self._progress.encode_offsets)
        broker.offsets.supplement.log_end = self._progress.log_end
        round_.replication.slave = self.slave
        round_.opened.system_queues[self._reader.topic] = lambda queue_id, max_offset: self.tables.arrival.set()

    def tables_below(self) -> str:
        # A new slave has its first records before its first snapshots.
        return "" if self._opened.group_file.known.awaits_tables else str(self._reader.position)

    def handlers(self) -> RoleHandlers:
        by_code = handlers(as_slave)
        for code, handler in by_code.items():
            if code != RequestCode.HEART_BEAT:  # each client sends these, and they read no queue
                by_code[code] = partial(self._after_dispatch, handler)
        return RoleHandlers(by_code, accepts_sends=False)

    def _after_dispatch(self, handler: Handler, round_: Round, conn: Connection, command: Command) -> Answer:
        """Dispatch the records that a busy slave has deferred, and then call the handler. So the request sees all copied messages."""
        self.slave.dispatch_deferred()
        return handler(round_, conn, command)

    async def prepare(self) -> None:
        await self._opened.note_role(demoted=self._joining.rules.was_master)

    async def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self.tables.apply_records)

    async def hand_over(self) -> None:
        """No other broker depends on a slave."""

    async def release(self) -> None:
        """Dispatch all copied records, so that the next role can use the store.

        If that fails, it requests a repair or a truncation before the next round. It requests none if a pending truncation removes the
        records that are left.
        """
        broker = self._broker
        opened = self._opened
        self.follower.release()
        usable = await opened.store_service.drain()
        with suppress(DiskFull):
            # The end of the round may have cancelled a checkpoint that recovery needs. The next role does not know that it is due.
            await self.slave.prove()
        broker.offsets.log_end = self._progress.log_end()
        truncation = broker.rounds.truncation
        damage = self.follower.damage
        if usable or (truncation and truncation.removes_undispatched(opened.store.confirm)):
            return
        # Recovery repairs the store. Only a damaged record needs a truncation, after which the slave copies it again.
        if damage is None or isinstance(damage, Unreadable):
            broker.rounds.repair()
        else:
            broker.rounds.truncate(repair_for(damage, opened.store.confirm))

    async def finish(self) -> None:
        if not self._opened.store_service.failed:
            with suppress(CorruptRecord, CorruptIndex, DiskFull):  # the next start does the rest
                await self.slave.finish()

    async def run(self) -> None:
        """Follow the master. If the log has to be truncated, request that and return. The request ends the round."""
        try:
            async with trio.open_nursery() as nursery:
                await self._follow(nursery)
        except BaseExceptionGroup as group:
            error = first_cause(group)
            if not isinstance(error, TruncationNeeded):
                raise error from None
            retry_at, why = self._broker.rounds.truncation_failure
            # The last truncation has failed. Each attempt ends the round and closes the consumers' connections, so wait before the next.
            if trio.current_time() < retry_at:
                self.slave.problem = f"{error}, but the last attempt failed: {why}"
                await trio.sleep_until(retry_at)
            self._broker.rounds.truncate(error)

    def _connect_client(self, nursery: trio.Nursery) -> None:
        """Create the client for the master's client port. It carries JOIN, the copies of tables and the master's notices."""
        limits = Limits(frame_bytes_max=TABLE_BYTES_MAX, header_bytes_max=ANSWER_HEADER_BYTES_MAX)
        host = self._broker.host
        credentials = self._broker.config.inner_credentials
        self._joining.client = RemotingClient(
            host, nursery, on_request=self._on_request, on_closed=lambda _: self._hung_up.set(), limits=limits, credentials=credentials
        )

    async def _follow(self, nursery: trio.Nursery) -> None:
        """Copy the master's log and tables until cancelled. Raises `TruncationNeeded`."""
        self._connect_client(nursery)
        await self._progress.save_offsets()
        async with trio.open_nursery() as own:
            own.start_soon(self.tables.run)
            own.start_soon(self._await_client_port)
            own.start_soon(self._reconnect)
            own.start_soon(RateReports(self._broker.throttles, self._source).run)
            # This log has lost its tail through damage. The broker must not become the master until it has copied that tail again.
            if (former := self._broker.lost_tail.former) is not None:
                own.start_soon(self._regain_tail, former.end)
            with self._opened.log_start.following(self._source.masters_log, self._joining.shared_end):
                await self.slave.run()

    async def _find(self) -> MasterAddress:
        """Join the master, and save all that must be durable before the first record is copied. `Slave` calls this for each link.

        Raises `CannotFollow` and `TruncationNeeded`.
        """
        master = await self._joining.find()
        self._source.master_found()
        self.tables.master_found()
        self._progress.check_saved()
        # The table of deletions may have come from another master, and may have offsets beyond the end of this log.
        async with self.topics.applying:
            await end_with_log(self._opened.store, self._broker.deleted, self._broker.metadata, self._opened.retention)
        # The master may die before the consumers of a lost log have returned. This slave then succeeds it, and must still check them.
        if self._joining.told is not None:
            follow_divergences(self._opened, self._joining.told)
        # A former master saves its new role before its first report. Otherwise it would take copied records for its own tail after a crash.
        if self._joining.rules.was_master:
            self._joining.rules.connected()
            await self._note_role()
        elif self._broker.divergences.may_reuse_offsets:
            await self._note_role()
        return master

    async def _regain_tail(self, end: int) -> None:
        """Wait until the log has its lost tail again, up to `end`. Then remove the note that keeps this broker from becoming the master.

        If a master's log ends earlier, the rest of that tail was never committed, and the slave does not wait for it.
        """
        service = self._opened.store_service
        store = self._opened.store
        lost = self._broker.lost_tail
        with service.written.watching(lambda _: self._advanced.set()):
            while store.max_phy < end or (lost.damaged_at is not None and store.confirm <= lost.damaged_at):
                await self._advanced.wait()
                self.slave.dispatch_deferred()
                if self.slave.master is not None:
                    end = min(end, self._joining.master_end)
        await service.flush()
        await lost.forget()
        logger.info("this slave has caught up with its master after damage to its own files, so it may become the master again")

    # --- tables

    def _applicable_end(self) -> int:
        """The log offset up to which the slave may apply the changes of tables that are in its log."""
        return self._opened.store.confirm

    def _entry_count(self) -> int:
        broker = self._broker
        return len(broker.topics.table) + len(broker.groups.table) + len(broker.offsets.table)

    async def _after_copy(self, path: str) -> None:
        """Call `_table_copied`. When a new slave has copied all tables, save them, and then that fact."""
        await self._table_copied(path)
        file = self._opened.group_file
        if not self.tables.has_copied_all:
            return
        if file.known.awaits_tables:
            with suppress(DiskFull):  # the next copy tries again
                self._broker.tables.mark_unsaved()
                await self._broker.metadata.write()
                file.note_all_tables_saved()
        await file.save()

    async def _table_copied(self, path: str) -> None:
        """A hook for subclasses. It is called when a snapshot of the table at `path` is in use."""

    def _link_changed(self) -> None:
        """`Slave` calls this when the link to the master has begun or ended."""
        if self.slave.master is None:
            self.tables.link_ended()
            return
        self._advanced.set()
        self.tables.link_began()
        self._round.replication.linked.set()
        self._opened.clock_keeper.compare_soon()
        self._round.nursery.start_soon(self._note_role)

    async def _note_role(self) -> None:
        """Save the role, with the master's log id and any unsaved divergences. It writes nothing if the store has all that already."""
        async with self._noting:
            news = not self._broker.metadata.is_saved(divergences.PATH)
            if self._opened.identity.log_id != self._joining.log_id:
                self._opened.identity.log_id = self._joining.log_id
                news = True
            await self._opened.note_role(demoted=self._joining.rules.was_master, changed=news)

    def _on_request(self, conn: Connection, command: Command) -> Answer:
        """Handle the master's notice that a table has changed. Other requests are ignored."""
        if command.code != RequestCode.TRMQ_METADATA_CHANGED:
            return None
        notice = command.header(MetadataChanged)
        is_from_master = self._joining.leads_to_master(conn)  # a replaced master may still send notices
        if notice.log_end is not None and is_from_master:
            self._master_end_heard(notice.log_end, is_leaving=bool(notice.leaving))
        return self.tables.notified(command, notice, is_from_master)

    def _master_end_heard(self, end: int, *, is_leaving: bool) -> None:
        """A notice says that the master's log has reached `end`. `is_leaving`: the master is giving up its role."""
        self._source.known_end = max(self._source.known_end, end)

    async def _reconnect(self) -> None:
        """Reopen the connection for the master's notices, which may close while the HA link stays up.

        Copying all tables opens the connection again, and makes up for the notices that were missed.
        """
        while True:
            await self._hung_up.wait()
            await trio.sleep(RETRY_S)
            self._hung_up.clear()
            if self.slave.master is not None:
                self.tables.copy_all()

    async def _await_client_port(self) -> None:
        """If the slave follows without a JOIN, because only the master's HA port answered, join again as soon as the client port answers.

        It polls, because no event reports that.
        """
        while True:
            await trio.sleep(APACHE_PERIOD_S)
            if self.slave.master is not None and not self._joining.master and await self._joining.can_be_asked():
                self.slave.reconnect()
