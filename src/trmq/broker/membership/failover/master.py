"""The role of an elected master. Its `CommitRule` decides when a send is answered, and how much consumers and slaves may dispatch."""

from __future__ import annotations

import logging
from collections.abc import Generator
from functools import partial

import trio

from trmq.broker.base.master_work import beyond_the_disk_limit
from trmq.broker.membership.roles.loading import prepare_master_tables
from trmq.broker.membership.roles.master_role import MasterRole
from trmq.broker.services.changes.elected import ElectedChanges
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.server.requests import REQUESTS
from trmq.broker.serving.switching import late_log
from trmq.broker.state.round import Handler, RoleHandlers, Round
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.errors import DiskFull
from trmq.host import WouldBlock
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.replica.commit import CommitRule
from trmq.replica.epoch_transfer import EpochMasterEnd
from trmq.replica.standing.assignment import Failover, RoleAssignment
from trmq.replica.standing.replica_state import Permission
from trmq.replica.sync_state_set import SyncStateSet
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command

from .disk_room import DiskRoom
from .sick_slaves import SickSlaves
from .succession import Succession

logger = logging.getLogger("trmq.replica")

FULL_DISK_S = 1.0
"""A master that cannot write resigns after this time. The pause keeps a group with only full disks from electing without end."""
NEED_THE_WHOLE_LOG = (
    *(code for code, request in REQUESTS.items() if request.role == "master"),
    RequestCode.PULL_MESSAGE,
    RequestCode.LITE_PULL_MESSAGE,
    RequestCode.QUERY_CONSUMER_OFFSET,
    RequestCode.UPDATE_CONSUMER_OFFSET,
    RequestCode.GET_MAX_OFFSET,
    RequestCode.GET_MIN_OFFSET,
    RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
    RequestCode.GET_EARLIEST_MSG_STORETIME,
    RequestCode.GET_ALL_CONSUMER_OFFSET,
    RequestCode.GET_ALL_DELAY_OFFSET,
)
"""The requests that a master refuses if it lacks older records.

A master fits its offsets and its delay progress to its log. So such a master must not pass them on.
"""
CHANGING = [
    code
    for code, request in REQUESTS.items()
    if request.role == "master" and request.action in ("Create", "Update", "Delete") and request.resource != "cluster"
]
"""The requests that create, change or delete topics and groups, or move offsets. A consumer's commit waits in its handler."""


class ElectedMaster(MasterRole):
    """One round as the master of `failover.serving`. `state.round.Role` describes the methods."""

    changes: ElectedChanges

    def __init__(self, round_: Round, failover: Failover, rule: CommitRule, reader: ChangeReader, disk: DiskRoom, sick: SickSlaves) -> None:
        broker = round_.broker
        opened = round_.opened
        changes = ElectedChanges(round_.master_parts(), rule, partial(failover.resign, rule))
        super().__init__(round_, reader, changes, partial(EpochMasterEnd, failover.epochs, lambda: rule.committed))
        self._failover = failover
        self._rule = rule
        self._disk = disk
        self._succession = Succession(round_, failover, rule, sick, broker.metadata)
        self._resumed = trio.Event()
        self._lacks_old_records = not opened.replica.may(Permission.SERVE_AS_MASTER)
        if self._lacks_old_records:
            logger.error("%s", late_log.problem(broker.config, opened.group_file))
        elif opened.identity.was_master or not opened.store.min_phy:
            opened.group_file.note_whole()
        if isinstance(rule, SyncStateSet):
            rule.learners = self.master.sessions.learners

    def _working_handlers(self) -> RoleHandlers:
        """The master's handlers. Changes wait for their commit, and a master that lacks older records refuses `NEED_THE_WHOLE_LOG`."""
        by_code = super()._working_handlers().by_code
        by_code |= {code: partial(_confirmed, by_code[code], self.changes) for code in CHANGING}
        if self._lacks_old_records:
            by_code |= dict.fromkeys(NEED_THE_WHOLE_LOG, lambda round_, _, command: late_log.refuse(round_.opened.group_file, command))
        return RoleHandlers(by_code, accepts_sends=not self._lacks_old_records)

    def _members_changed(self) -> None:
        super()._members_changed()
        self._failover.wake.set()

    async def prepare(self) -> None:
        """Prepare the tables for the master's role. The role is saved here only if a loss was recorded.

        Sends need not wait for the files of the new role, which cost nine syncs: every start begins as a slave. But if this log may lack
        records that consumers have read, the offset at which the logs diverge must be durable first.
        """
        if await prepare_master_tables(self._opened):
            await self._opened.note_role(changed=True)

    async def start(self, nursery: trio.Nursery) -> None:
        self._disk.start(nursery)
        self._succession.start(nursery, self._opened.store_service)
        if self._failover.sites is not None:
            self._failover.marks.start(nursery, self._opened.store_service)
        await nursery.start(self._count_own_copy)
        self._failover.on_master = self._deposed
        await super().start(nursery)

    def _deposed(self, _former: RoleAssignment) -> None:
        """Stop the features at once. The round ends only some steps later, and records from that time would be a diverged tail."""
        self._opened.features.stop()

    async def _count_own_copy(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Connect the commit rule to the broker for this round, and count the copies again when the master writes or flushes.

        The master's own copy may be the last one that a record needs.
        """
        round_ = self._round
        service = self._opened.store_service
        self._rule.on_change = round_.replication.recount
        self._rule.on_transfer = self._pause_log
        self._failover.site_watchers.append(self._note_standbys)
        self._note_standbys()
        round_.replication.recount()
        try:
            with service.flushed.watching(self._flushed) if service.config.sync_flush else service.written.watching(self._written):
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._rule.on_change = self._rule.on_transfer = None
            self._failover.site_watchers.remove(self._note_standbys)
            self._pause_log(False)

    def _note_standbys(self) -> None:
        self.master.set_standbys(self._failover.standby_ids)

    def _pause_log(self, paused: bool) -> None:
        """Pause the appends to the log for a transfer, or resume them.

        A successor needs the whole log. So timers, checks, pops and acks wait for the transfer, at most one election timeout.
        """
        if paused:
            self._resumed = trio.Event()
        else:
            self._resumed.set()
        self._opened.store.paused = self._resumed.wait if paused else None

    def _flushed(self, _end: int) -> None:
        self._round.replication.recount()

    def _written(self, _end: int) -> None:
        """Commit the written records if the master alone is a quorum.

        This runs inside a commit of the store, which dispatches its records afterwards.
        """
        if self._rule.quorum.size == 1:
            self._round.acks.pending.replicated()
            self._opened.store.confirm_limit = self._rule.advance()

    async def run(self) -> None:
        """Under a vote, begin the epoch with a record. It commits the earlier records when a majority has it."""
        opened = self._opened
        self._failover.wake.set()  # a notice may have come while the ports were closed
        self._round.nursery.start_soon(opened.note_role)
        if self._broker.config.enable_dleger_commit_log:
            try:
                while not self._rule.over and (blocked := self._append_first_record()) is not None:
                    await blocked.over()
                await opened.commit()
                opened.store_service.request_flush(opened.store.max_phy)
            except DiskFull as error:
                await give_up(self._failover, self._rule, error)

    def _append_first_record(self) -> WouldBlock | None:
        """Append the record that begins the epoch. Returns what to wait for if the log is busy, else None.

        The disk's limit for sends does not apply: without this record, consumers could not read what the group has.
        """
        try:
            with beyond_the_disk_limit(self._opened.store):
                self._opened.appender.put(PutRequest(self._reader.topic, 0, b"epoch %d" % self._failover.serving.epoch, {}))
        except WouldBlock as blocked:
            return blocked
        return None

    def give_way(self, address: str) -> None:
        logger.warning(
            "the broker at %s is the master of %s now, so this broker stops serving as the master", address, self._broker.config.broker_name
        )
        self._failover.resign(self._rule)

    async def hand_over(self) -> None:
        if not self._rule.over:
            await super().hand_over()
            if self._broker.rounds.closes_store:
                await self._failover.elector.retire()

    async def finish(self) -> None:
        self._opened.replica.commit_heard(self._rule.committed)
        self._failover.on_master = lambda former: None
        await super().finish()


async def give_up(failover: Failover, rule: CommitRule, error: Exception) -> None:
    """Resign after `FULL_DISK_S`, because this broker was elected but cannot begin its epoch."""
    logger.error("this broker was elected as the master, but cannot begin its epoch, so it lets the group elect again: %s", error)
    await trio.sleep(FULL_DISK_S)
    failover.resign(rule)


def _confirmed(handler: Handler, changes: ElectedChanges, round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Run the handler of a request that changes a table, and answer when the change is committed. Upholds P-EL-12."""
    answer: Answer = handler(round_, conn, command)
    while isinstance(answer, Generator):
        answer = yield from answer
    done = answer
    assert isinstance(done, bytes | Job)

    async def committed() -> bytes | None:
        return await changes.answer(await done.run() if isinstance(done, Job) else done)

    return Job(committed)
