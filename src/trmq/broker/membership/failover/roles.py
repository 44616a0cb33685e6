"""The steps that `round` takes under elections: begin as a slave, take the role of the newest assignment, and run the elector."""

from __future__ import annotations

import logging

import attrs
import trio

from trmq.broker.base.latest import Latest
from trmq.broker.base.master_work import with_room
from trmq.broker.base.version import next_version
from trmq.broker.services.cluster.registration import Marks
from trmq.broker.services.fitness.rule import delaying_acks
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.log.change_reader import ChangeReader, forget_position
from trmq.common.generations import generation_of
from trmq.common.store_layout import TABLES_POSITION
from trmq.errors import DiskFull
from trmq.remoting import RemotingClient
from trmq.replica.standing.assignment import NEWCOMER_PATH, Elector, Failover, RoleAssignment, forget_epochs
from trmq.replica.standing.assignment import PATH as EPOCHS_PATH
from trmq.replica.standing.replica_state import Condition, Permission
from trmq.runtime.nursery import unless

from .broker_id import PATH as ID_PATH
from .broker_id import forget_id
from .controller_link import ControllerLink
from .disk_room import DiskRoom
from .master import ElectedMaster, give_up
from .older_records import older_segments, use_older_segments
from .sick_slaves import SickSlaves
from .slave import ElectedSlave
from .vote import GroupVote

logger = logging.getLogger("trmq.replica")

IF_UNWANTED = "if that is a mistake, stop the broker, and start it with --voters or --controller"


class ElectedRoles:
    """Gives each round the role that the elector has assigned. `round.Roles` describes the methods.

    It lives as long as the store is open. The elector runs in `nursery`, also between two rounds.
    """

    def __init__(
        self,
        opened: OpenStore,
        latest_round: Latest[Round],
        failover: Failover,
        reader: ChangeReader,
        nursery: trio.Nursery,
        remoting: RemotingClient,
    ) -> None:
        broker = opened.broker
        self._broker = broker
        self._opened = opened
        self._failover = failover
        self._nursery = nursery
        voting = broker.config.enable_dleger_commit_log
        self._elector: Elector
        if voting:
            self._elector = GroupVote(opened, latest_round, failover)
        else:
            self._elector = ControllerLink(opened, latest_round, failover, nursery, remoting)
        failover.elector = self._elector
        self._running = False
        self._disk = DiskRoom(opened, failover)
        self._sick = SickSlaves(delaying_acks(sync_flush=opened.store.config.sync_flush))
        opened.replica.is_unfit = self._is_unfit
        self.changes = reader
        failover.work_done = self._work_done
        if voting:
            registration = broker.registration
            registration.marks = self._marks
            registration.on_generation = failover.wake.set
            failover.routed_generation = registration.routed_generation
            failover.site_watchers.append(registration.follow_marks)

    def _marks(self) -> Marks:
        """The generation that this broker registers at the name servers, and whether it is a standby.

        A master learns of a forced switch some steps before its round ends. It must not pass for the new generation's master.
        """
        failover = self._failover
        if not self._broker.registration.config.is_slave:
            return Marks(generation_of(failover.serving.epoch))
        return Marks(failover.generation, failover.is_standby)

    def _work_done(self) -> tuple[int, ...]:
        """How far the log is read for the queues, the tables and the window, and how many queues a promotion has left unopened."""
        duplicates = self._opened.duplicates
        unopened = 0 if self._broker.rounds.serving else len(self._opened.store.indexes.closed)
        return self._opened.store.confirm, unopened, self.changes.position, 0 if duplicates is None else duplicates.pieces_read

    def _is_unfit(self) -> bool:
        config = self._broker.config
        is_preferred = config.enable_dleger_commit_log and config.preferred_leader_id == config.dleger_self_id
        return self._opened.fitness.avoids_role(is_master=self._failover.assignment.rule is not None, is_preferred=is_preferred)

    async def take_role(self) -> None:
        broker = self._broker
        opened = self._opened
        failover = self._failover
        if not failover.own_id:
            failover.own_id = await unless(broker.rounds.stopping, self._elector.own_id) or 0
        # This broker was elected, but its own state forbids it to lead, for example because its log has lost a tail.
        if (rule := failover.assignment.rule) is not None and not opened.replica.may(Permission.LEAD):
            if broker.config.enable_dleger_commit_log:  # the vote has shown that no other voter has the lost records
                await broker.lost_tail.forget()
            else:
                failover.resign(rule)
        assignment = failover.assignment
        if assignment.rule is not None and opened.group_file.lacks_from is not None and older_segments(opened).is_complete:
            use_older_segments(opened)
            return
        if assignment.rule is not None:
            try:
                assignment.rule.start = await failover.open_epoch(assignment.epoch)
                logger.info("elected as the master of %s in epoch %d", broker.config.broker_name, assignment.epoch)
            except DiskFull as error:
                # The disk has no room to begin the epoch. The broker serves as a slave, and resigns soon.
                self._nursery.start_soon(give_up, failover, assignment.rule, error)
                assignment = RoleAssignment(assignment.epoch)
        failover.begin_serving(assignment)
        opened.log_start.settings_pending = assignment.rule is not None
        _use_role(broker, 0 if assignment.rule is not None else failover.own_id or 1)

    async def fit_tables(self) -> None:
        """Fit the reader of the changes to the log. A new master then applies all changes, because it will commit its whole log."""
        broker = self._broker
        opened = self._opened
        changes = self.changes
        await with_room(changes.fit_to_log)
        changes.end_copies_with_log()
        if not broker.is_slave:
            await changes.apply(opened.store.max_phy, opened.deletion_copy().forget)
            if broker.offsets.log_end is not None:
                broker.offsets.log_end = max(broker.offsets.log_end, changes.applied_end)
        opened.log_start.settings_pending = False

    async def save(self) -> None:
        await self.changes.save()
        opened = self._opened
        failover = self._failover
        if failover.serving.rule is not None:
            opened.replica.commit_heard(failover.serving.rule.committed)
        catching_up = opened.replica.holds(Condition.CATCHING_UP)
        if opened.identity.catches_up or catching_up:
            opened.identity.catches_up = catching_up
            await opened.note_role(demoted=self._broker.is_slave and opened.identity.was_master, changed=True)

    def role(self, round_: Round) -> ElectedMaster | ElectedSlave:
        failover = self._failover
        rule = self._failover.serving.rule
        if rule is None:
            return ElectedSlave(round_, failover, self.changes, self._sick)
        return ElectedMaster(round_, failover, rule, self.changes, self._disk, self._sick)

    async def listening(self) -> None:
        if not self._running:
            self._running = True
            await self._nursery.start(self._elector.run)


async def prepare_store(opened: OpenStore) -> None:
    """Under elections, begin as a slave. Remove the files that another mode has left.

    Call this for each store that was opened, before its tables are loaded.
    """
    broker = opened.broker
    if opened.failover is not None:
        _use_role(broker, 1)
        if opened.group_file.known.slaves and not opened.failover.epochs.entries:
            await broker.inventory.unlist(TABLES_POSITION)
            await forget_position(broker.host.disk)  # a manual master's tables may be newer than its log
        if opened.last_stop == "new" and not opened.identity.role and not opened.failover.epochs.entries:
            await broker.inventory.unlist(ID_PATH)
            await forget_id(broker.host.disk)
    else:
        await broker.inventory.unlist(NEWCOMER_PATH, EPOCHS_PATH)
        if ran_under_elections := await forget_epochs(broker.host.disk):
            logger.warning(
                "this data directory was last used with automatic failover, and the broker now serves as %s without elections: %s",
                broker.config.broker_role,
                IF_UNWANTED,
            )
            opened.group_file.note_alone()  # the operator may keep only this broker
        if ran_under_elections or not opened.group_file.known.slaves:
            await broker.inventory.unlist(TABLES_POSITION)
            await forget_position(broker.host.disk)


def _use_role(broker: BrokerProcess, broker_id: int) -> None:
    """Configure the broker as the master (id 0) or as a slave.

    Unlike an operator's change, this one is not saved: every start begins as a slave.
    """
    broker.use_config(attrs.evolve(broker.config, broker_role="SLAVE" if broker_id else "SYNC_MASTER", broker_id=broker_id))
    broker.config_version = next_version(broker.config_version, broker.now_ms())
