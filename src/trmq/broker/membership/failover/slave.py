"""The role of a slave in a group that elects: follow the master of the newest assignment, and truncate the log where it has diverged.

The slave finds that point by comparing its epochs with the master's. Unlike a slave in a manual group, it needs no operator to truncate,
because an elected master has every committed record. That does not hold for records from a time without elections, so only an operator
gives those up. If the master's log cannot continue the slave's log, the slave drops it and copies the master's.

Source: ref:ha#4.4; `AutoSwitchHAClient#doTruncate`.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import attrs
import trio
from msgspec.structs import replace

from trmq.broker.base.turns import finished
from trmq.broker.membership.copies.table_source import TABLE_S
from trmq.broker.membership.joining.apache_master import ApacheMaster
from trmq.broker.membership.joining.joining import Joining
from trmq.broker.membership.roles.offset_fit import compare_ahead
from trmq.broker.membership.roles.slave_role import SlaveRole
from trmq.broker.services.cluster.cluster_lookup import broker_config
from trmq.broker.serving.switching import late_log
from trmq.broker.state.round import Round
from trmq.broker.tables import offsets
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.common.generations import generation_of
from trmq.errors import ConfigError, ConnectionLost, DiskFull, RequestTimeout, TrmqError
from trmq.log.follower import Follower
from trmq.remoting import Answer, Connection, parse_address
from trmq.replica.epoch_slave import EpochSlave
from trmq.replica.epochs import Epoch, EpochList
from trmq.replica.join_protocol import ASK_S, RESYNC, expired, truncation_for
from trmq.replica.slave import Slave
from trmq.replica.slave_session import CannotFollow, MasterAddress, NewCopyNeeded
from trmq.replica.standing.assignment import Failover, RoleAssignment
from trmq.replica.standing.replica_state import Condition
from trmq.wire.bodies import decode_body, decode_table
from trmq.wire.bodies.controller import EpochEntryCache
from trmq.wire.bodies.route import WITH_DELETED, TopicsAndDeleted
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.replica import Join, JoinResponse

from .comparison import answer_master
from .older_records import copy_older_segments, is_small, older_segments, use_older_segments
from .sick_slaves import SickSlaves

logger = logging.getLogger("trmq.replica")

# The pause before a slave without the older records tries again to copy them. It doubles.
ASK_AGAIN_S = 1.0
ASK_AGAIN_MAX_S = 60.0

COMPARE_S = 5.0
"""The interval of `_compare_offsets_ahead`."""


def _follows_forced_switch(failover: Failover) -> bool:
    """Whether the master is of a later generation than this log. It may lack records that this broker knows as committed."""
    return generation_of(failover.assignment.epoch) > generation_of(failover.position()[0])


class ElectedJoining(Joining):
    """Joins the elected master. It takes the master's address from the assignment, not from the name servers, and compares epochs."""

    def __init__(self, round_: Round, follower: Follower, failover: Failover) -> None:
        super().__init__(round_, follower)
        then = (
            "remove their ids with `trmq ha forget`, and run `trmq ha elect`"
            if round_.broker.config.enable_controller_mode
            else "start them with empty data directories"
        )
        self._how_to_promote = f"stop the other brokers, then {then}"
        self._failover = failover
        self._asked: tuple[Connection, int] | None = None
        """The connection to the master, and the epoch in which it was elected."""
        self._common: int | None = None
        """The offset up to which this log has the epochs of the master's. None if it has no epochs, or before the comparison."""
        self._wants_leave = False
        self.follows_late = trio.Event()
        """Set when this slave has followed a master although it lacks older records."""

    def shared_end(self) -> int:
        """The log offset from which retention must keep the log.

        After a forced switch, this log may have committed messages that the new master never had. They are kept until the link is up.
        """
        may_have_tail = _follows_forced_switch(self._failover) and not self._round.replication.link_is_up
        return (self._common or 0) if may_have_tail else super().shared_end()

    async def find(self) -> MasterAddress:
        """Join the master of the present assignment, and return its HA address. Raises `CannotFollow` or `TruncationNeeded`."""
        assignment = self._failover.assignment
        if not assignment.master or assignment.rule is not None:
            raise CannotFollow(f"the group has no master: {self._failover.problem or 'an election is under way'}")
        self.master = assignment.master
        self.told = None
        self._common = None
        if self.rules.flushes_first:
            await self._opened.store_service.flush()
        try:
            conn = await self.client.connection(self.master, timeout=ASK_S)
            self._asked = conn, assignment.epoch
            self._common = await self._common_end() if self._opened.store.max_phy else None
            answer = await self._ask_to_join()
            self.apache = is_unknown_request(answer.code, answer.remark)
            if self.apache:
                master = await self._elected_apache_master()
            else:
                master = await self._elected_master(answer)
        except (ConnectionLost, RequestTimeout, ConfigError) as error:
            self._failover.wake.set()
            causes = "; ".join(filter(None, (str(error), self._failover.problem)))
            raise CannotFollow(f"the master at {self.master} cannot be reached: {causes}") from None
        self._compared = conn
        if self._opened.group_file.lacks_from is not None:
            self.follows_late.set()
        return attrs.evolve(master, epoch=assignment.epoch)

    async def _elected_master(self, answer: Command) -> MasterAddress:
        """Act on a trmq master's answer to the JOIN. Raises `CannotFollow` or `TruncationNeeded`."""
        master = await self._joined_master("" if answer.code else answer.header(JoinResponse).ha_address, answer)
        told = answer.header(JoinResponse)
        if self._common is not None and _follows_forced_switch(self._failover) and await self._has_lost_removal(told.min_offset):
            # No truncation brings those queues back. As the master, this broker would hide messages that its group still has.
            await self._outlived("a forced switch has undone the deletion or the purge of a topic")
        # The master has found equal bytes at the end of this log, but the epochs differ there. That can happen, because each master ends a
        # segment with the same blank.
        if self._common not in (None, self._opened.store.max_phy):
            await self._differs(told.max_offset, told.min_offset)
        if told.lacks_from is not None and self._asked is not None:
            self._failover.late_epoch = self._asked[1]
        return master

    async def _has_lost_removal(self, master_start: int) -> bool:
        """Whether the master lacks a deletion or a purge of a topic that this broker has carried out.

        It asks for the master's table. The logs cannot tell, because a copied table may be ahead of its log.
        """
        assert self._asked is not None
        assert self._common is not None
        if not (removed := self._broker.deleted.removed_beyond(master_start)):
            return False
        answer = await self._asked[0].request(RequestCode.GET_ALL_TOPIC_CONFIG, {WITH_DELETED: "true"}, timeout=TABLE_S)
        if answer.code != ResponseCode.SUCCESS:
            raise CannotFollow(f"the master at {self.master} does not list its topics: {answer.remark}")
        theirs = (await finished(decode_table(answer.body, TopicsAndDeleted))).deleted_topics
        return any(min(end, self._common) > theirs.get(name, 0) for name, end in removed.items())

    def _request(self, since: int) -> Join:
        return replace(super()._request(since), wants_copy=self._wants_leave or None)

    async def may_leave(self) -> bool:
        """Ask the master whether another slave has all records of this one, so that the group can do without this one for a while."""
        self._wants_leave = True
        try:
            with suppress(TrmqError):
                if not self.apache and not (answer := await self._ask_to_join()).code:
                    return bool(answer.header(JoinResponse).may_copy)
            return False
        finally:
            self._wants_leave = False

    async def _elected_apache_master(self) -> MasterAddress:
        """Check the settings and the log of an Apache master, which does not know JOIN. Raises `CannotFollow` or `TruncationNeeded`."""
        apache = ApacheMaster(self.client, self.master)
        log = self._opened.store.log
        await apache.check(self._broker.config, log.segment_size)
        low, high = await apache.ends()
        self.master_end = high
        if log.max_phy and (self._common not in (None, log.max_phy) or not await apache.continues(self.rules.records)):
            await self._differs(high, low)
        if 0 < log.max_phy < low:
            await self._outlived(expired(log.max_phy, low))
        await self._compare_start(low)
        theirs = await broker_config(self.client, self.master)
        return MasterAddress(parse_address(f"{theirs.get('brokerIP2', '')}:{theirs.get('haListenPort', '')}"), self.master, end=high)

    async def _differs(self, high: int, low: int) -> None:
        """Give up the part of this log that has diverged from the master's, whose log reaches from `low` to `high`.

        Raises `TruncationNeeded`, or `CannotFollow` if an operator must decide or the truncation is not possible now.
        """
        log = self._opened.store.log
        common = self._common
        if common is None:  # no election has shown that these records are uncommitted
            same = await self.rules.records.consistent_point(ApacheMaster(self.client, self.master).holds, low)
            when = "before the controller knew this broker" if self._opened.replica.holds(Condition.NEWCOMER) else "without elections"
            keep = (
                "to keep this slave's remaining records instead of those that only the master has, make this slave the master "
                f"({self._how_to_promote}); "
            )
            raise CannotFollow(
                f"this slave's log was written {when} and ends at {log.max_phy}, but the elected master at {self.master} has "
                f"{'none of it' if same is None else f'it only up to {same}'}: {keep if log.max_phy > high else ''}to move this log to a "
                f"separate directory and follow the master, {RESYNC} with --master-too"
            )
        if common < log.min_phy:
            await self._outlived(f"this slave's log diverged from its master's at {common}, before its oldest record")
        self._truncate(self.rules.with_room(truncation_for(log.max_phy, self.master, high, common, was_master=True)))

    async def _outlived(self, reason: str) -> None:
        """Drop this log, because the master's cannot continue it. Raises `TruncationNeeded` or `CannotFollow`.

        The epochs show which part of this log was the group's. That part counts as expired, whatever its age. The rest is a diverged tail.
        """
        if self._common is None:
            await super()._outlived(reason)
        else:
            self._truncate(self.rules.with_room(NewCopyNeeded(max(self._common, self._opened.store.min_phy), reason)))

    async def _common_end(self) -> int | None:
        """Fetch the master's epochs, and return the value for `_common`. Raises `CannotFollow`.

        It asks on the connection of the JOIN. After a restart, the same address may show a log that has lost its end.
        """
        assert self._asked is not None
        conn, epoch = self._asked
        answer = await conn.request(RequestCode.GET_BROKER_EPOCH_CACHE, {"brokerName": self._broker.config.broker_name}, timeout=ASK_S)
        if answer.code != ResponseCode.SUCCESS:
            raise CannotFollow(f"the master at {self.master} does not list its epochs: {answer.remark}")
        told = decode_body(answer.body, EpochEntryCache)
        try:
            theirs = EpochList.listed(Epoch(entry.epoch, entry.start_offset) for entry in told.epoch_list)
        except ValueError as error:
            raise CannotFollow(
                f"this slave cannot replicate for now, because the master at {self.master} lists wrong epochs: {error}"
            ) from None
        return self._failover.shared_end(self.master, epoch, theirs, told.max_offset, serves=not told.broker_id)


class ElectedSlave(SlaveRole):
    """One round as a slave in a group that elects. The round goes on when another broker becomes the master."""

    slave: EpochSlave
    _joining: ElectedJoining

    def __init__(self, round_: Round, failover: Failover, reader: ChangeReader, sick: SickSlaves) -> None:
        self._sick = sick
        round_.broker.offsets.uncompared = None  # the log may have been truncated since the last round
        self._failover = failover
        super().__init__(round_, reader)

    def _new_joining(self) -> Joining:
        return ElectedJoining(self._round, self.follower, self._failover)

    def _new_slave(self) -> Slave:
        broker = self._broker
        return EpochSlave(
            broker.host,
            broker.config,
            self._opened.store_service,
            self.follower,
            self._find,
            self._link_changed,
            self._master_is_full,
            self._has_readers,
            self._failover,
        )

    async def prepare(self) -> None:
        await super().prepare()
        await self._trim()

    async def start(self, nursery: trio.Nursery) -> None:
        await super().start(nursery)
        if self._failover.sites is not None:
            self._failover.marks.start(nursery, self._opened.store_service)

    async def _find(self) -> MasterAddress:
        master = await super()._find()
        self._reader.end_copies_with_log()
        if _follows_forced_switch(self._failover):
            self._opened.replica.generation_joined()
            await self._drop_owed_commits()
        return master

    async def _drop_owed_commits(self) -> None:
        """After a forced switch, owe the master no commit any more, and lower the offsets of those groups to the ends of their queues.

        The owed commits may count lost messages, even if this log needed no truncation. Handed back, they would make consumers skip
        messages of the new master.
        """
        broker = self._broker
        table = self._broker.offsets
        if table.owed:
            await finished(table.end_with(self._opened.store.indexes.known_end, {}, list(table.owed)))
            table.owed.clear()
            table.dirty = True
            broker.metadata.mark(offsets.PATH)
            await broker.metadata.write_or_wait()

    async def _ask_for_older_records(self) -> None:
        """While this log lacks the group's older records, keep trying to copy them, and then to use them.

        It polls, because no event reports that another slave has caught up, that the disk has room, or that the master has deleted the
        records.
        """
        await self._joining.follows_late.wait()
        if problem := late_log.problem(self._broker.config, self._opened.group_file):
            logger.warning("%s", problem)
        pause_s = ASK_AGAIN_S
        while late_log.problem(self._broker.config, self._opened.group_file):
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, ASK_AGAIN_MAX_S)
            if self.slave.master is not None and (start := await self._source.log_start()) is not None:
                self._opened.group_file.compare(start)
                await self._opened.group_file.save()
            if self.slave.master is not None:
                await copy_older_segments(self._opened, self._joining.connection)
            if older_segments(self._opened).is_complete and (is_small(self._opened) or await self._joining.may_leave()):
                use_older_segments(self._opened)
                return

    def _on_request(self, conn: Connection, command: Command) -> Answer:
        """Answer a request that the master sends over the connection of the JOIN."""
        if command.code == RequestCode.HEART_BEAT:  # the master asks whether this slave still follows it
            link = self.slave.master
            follows = link is not None and self._failover.is_current(link.epoch) and self._joining.leads_to_master(conn)
            return encode_response(command, ResponseCode.SUCCESS if follows else ResponseCode.SYSTEM_ERROR)
        if command.code != RequestCode.TRMQ_COMPARE_FITNESS:
            return super()._on_request(conn, command)
        master, answer = answer_master(self._opened, command)
        # The master is handing over. If this slave becomes the master, it must know whether the former one is sick.
        if master.successor:
            self._sick.note_report(master.broker_id, master, self._opened.fitness.measure(), trio.current_time())
        return answer

    def _applicable_end(self) -> int:
        """The log offset below which records may change the tables. They must be dispatched and committed."""
        return min(self._opened.store.confirm, self._opened.replica.committed)

    async def _compare_offsets_ahead(self) -> None:
        """Compare large tables of consumer offsets with their queues now and then, so that a promotion has little left to compare."""
        while True:
            await trio.sleep(COMPARE_S)
            if self.tables.has_large_tables:
                await compare_ahead(self._broker.offsets, self._opened.store.indexes)

    def _connect_client(self, nursery: trio.Nursery) -> None:
        super()._connect_client(nursery)
        nursery.start_soon(self._ask_for_older_records)
        nursery.start_soon(self._compare_offsets_ahead)
        self._failover.on_master = self._leave_master
        self._failover.wake.set()  # a notice may have come while the ports were closed

    def _leave_master(self, former: RoleAssignment) -> None:
        """Drop the connections to a master that was replaced. It may be silent, and the slave must not wait for a timeout."""
        if former.master and former.rule is None:
            self._joining.client.abandon(former.master)
        self.slave.change_master()

    async def release(self) -> None:
        self._failover.on_master = lambda former: None
        await super().release()

    async def finish(self) -> None:
        await super().finish()
        if not self._opened.store_service.failed:
            await self._trim()

    async def _trim(self) -> None:
        """Drop the epochs that have no record in this log, for Apache's broker, which would take them for a part of it."""
        with suppress(DiskFull):  # trmq itself ignores epochs beyond the log
            await self._failover.trim()
