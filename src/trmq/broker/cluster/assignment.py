"""What a broker knows of its group's elections: the newest assignment, the epochs of its log, and how much of the log is committed.

`epochFileCheckpoint` has Apache's name and format. An epoch is durable before its first record is written or copied.

Source: ref:ha#4.3, #4.7; `ReplicasManager`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import attrs
import trio

from trmq.broker.cluster.replica_state import Loss, Permission, ReplicaState
from trmq.broker.cluster.side_by_side import same
from trmq.errors import DiskFull, StoreMismatch, Unreadable
from trmq.host import Disk
from trmq.log import Store
from trmq.replica.commit import CommitRule
from trmq.replica.epoch_session import common_end
from trmq.replica.epochs import Epoch, EpochList
from trmq.replica.slave_session import CannotFollow
from trmq.runtime.durable_file import read_file, remove_file, replace_file
from trmq.runtime.signals import Signal

PATH = "epochFileCheckpoint"
NEWCOMER_PATH = "trmq/newcomer"
"""Marks a log from other elections than the present ones. Their winner may lack its committed records, and may use its epochs again. So it
is compared by its records and never truncated, until this broker has followed a master or has become one."""
REBOOTED_PATH = "trmq/rebooted"
EPOCHS_KEPT = 900
"""Beyond this number, the epochs of expired segments are dropped. An Apache master can send 1,000."""


@attrs.frozen
class RoleAssignment:
    """The result of an election. `master` is the master's client address, "" while none is known. Only the master itself has a `rule`."""

    epoch: int = 0
    master: str = ""
    rule: CommitRule | None = None
    intact: bool = False
    """The election has shown that this master has every committed record."""


class Failover:
    """It lives as long as the store is open. The broker begins as a slave without a master. `end_round` ends the present round.

    `intact` says that the last stop cannot have lost a record that this broker had acknowledged. `rebooted` says that the page
    cache may be lost too, which a kill alone does not cause.
    """

    def __init__(
        self,
        store: Store,
        replica: ReplicaState,
        end_round: Callable[[], None],
        loss: Loss,
        *,
        intact: bool = False,
        rebooted: bool = False,
    ) -> None:
        self.replica, lost_tail = replica, replica.lost_tail
        self.own_id = 0
        """The broker's id while it is a slave."""
        self.assignment = RoleAssignment()
        self.serving = self.assignment
        """The assignment with which the present round began."""
        self.epochs = _load(store.disk)
        self.newcomer = store.disk.exists(NEWCOMER_PATH)
        self.spent_epoch = self.epochs.last_number
        """This broker must not become the master of this epoch or an earlier one. It may have lost records that it wrote there."""
        self.committed = 0
        self.elections, self._elected_in = 0, 0
        """How many epochs with a master this broker has known, and the last of them."""
        self.wake = Signal()
        """Asks the elector to look at the group now."""
        self.on_master: Callable[[RoleAssignment], None] = lambda former: None
        """Tells the slave's role that it must leave the master of the former assignment."""
        self.transfer: Callable[[int], Awaitable[None]]
        """Begins to hand the master's role to the slave with this id. Raises `TrmqError`. The elector sets it."""
        self.voters = ""
        """Under a vote: the list that counts now, in the form of dLegerPeers."""
        self.change_voters: Callable[[str], Awaitable[None]] | None = None
        self.retire: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """The master is about to stop, and its slaves have its log. An elector may begin the next election now."""
        self.lost_tail = lost_tail
        self.on_loss: Callable[[], None] = lambda: None
        """Tells the elector at once that `lost_tail` has changed."""
        self.unfit: Callable[[], bool] = lambda: store.refuse_writes is not None
        """`DiskWatch` sets it."""
        self.late_epoch = -1
        """The last epoch whose master has told this slave that it lacks older records, and so serves no client."""
        self.problem = "no election yet"
        self._stopping = False
        """The broker has handed over, and will stop when its producers have moved."""
        self.interim = False
        """This master is about to hand over to a broker with older records. Its own consumers would skip those."""
        self._reboot_noted = store.disk.exists(REBOOTED_PATH)
        self._store, self._end_round, self._rebooted = store, end_round, rebooted or self._reboot_noted
        self._intact_at = 0 if intact and lost_tail.former is None and not self._reboot_noted else None
        """The first commit that this broker heard of after a possible loss."""
        replica.elections_began(loss, reboot_marked=self._reboot_noted, newcomer_marked=self.newcomer)
        self.note_reboot()

    @property
    def stopping(self) -> bool:
        return self._stopping

    @stopping.setter
    def stopping(self, stopping: bool) -> None:
        assert stopping
        self._stopping = True
        self.replica.stop_began()

    # --- assignments

    def assign(self, assignment: RoleAssignment) -> None:
        """Take a newer assignment. From this moment, the broker commits and acknowledges nothing under the former one."""
        former, self.assignment = self.assignment, assignment
        assert assignment.epoch >= former.epoch
        if (assignment.master or assignment.rule) and assignment.epoch > self._elected_in:
            self.elections, self._elected_in = self.elections + 1, assignment.epoch
        self._rebooted &= assignment.rule is None
        if assignment.rule is not None:
            self.replica.election_won()
        if former.rule is not None:
            former.rule.over, self.spent_epoch = True, max(self.spent_epoch, former.epoch)
        if former.rule is not None or assignment.rule is not None:
            self._end_round()
        if former.master or assignment.master:
            self.on_master(former)

    def resign(self, rule: CommitRule) -> None:
        """Give up the assignment with this rule. The elector then lets the group elect again."""
        if self.assignment.rule is rule:
            self.assign(RoleAssignment(self.assignment.epoch))
            self.wake.set()

    def is_current(self, epoch: int) -> bool:
        return self.assignment.epoch == epoch

    def report(self) -> dict[str, str]:
        """The keys that an election adds to GET_BROKER_RUNTIME_INFO."""
        rule = self.serving.rule
        waits_for = "" if rule is None else ",".join(map(str, sorted(rule.quorum.among or ())))
        committed = self.committed if rule is None else rule.committed
        return {"haEpoch": str(self.assignment.epoch), "haCommitted": str(committed), "haWaitsFor": waits_for}

    # --- the log

    def own_end(self) -> int:
        """The end of the copy that this broker may count as a replica."""
        return self._store.flushed if self._store.config.sync_flush else self._store.log.max_phy

    @property
    def lacks_room(self) -> bool:
        """Whether the disk is so full or so slow, or the log begins so late, that another broker should be the master."""
        return not same("stay leader", not self.unfit(), self.replica.may(Permission.STAY_LEADER))

    @property
    def begins(self) -> int:
        """The start of the log. A master that lacks old records makes consumers skip them."""
        return self._store.min_phy

    def position(self) -> tuple[int, int]:
        """The epoch of the last record, and the end of the undamaged log. Elections compare logs by it."""
        end = self._store.max_phy if self.lost_tail.damaged_at is None else self.lost_tail.damaged_at
        return self.epochs.at(end - 1).number, end

    def lose_tail(self, at: int) -> None:
        """The log is damaged from `at` on, so this broker lacks what it may have been elected for."""
        self.replica.tail_lost(at, *self.position())
        self._intact_at = None
        if self.assignment.rule is not None:
            self.resign(self.assignment.rule)
        self.on_loss()
        self.wake.set()

    def heard(self, committed: int) -> None:
        self.replica.commit_heard(committed)
        if committed > self.committed:
            self.committed = committed
            if self._intact_at is None:
                self._intact_at = committed

    @property
    def intact(self) -> bool:
        """Whether the log has every committed record that this broker has acknowledged."""
        assert self.committed == self.replica.committed
        old = self._intact_at is not None and self._store.max_phy >= self._intact_at
        return same("vouch for commits", old, self.replica.may(Permission.VOUCH_FOR_COMMITS))

    @property
    def rebooted(self) -> bool:
        """Whether this broker has neither caught up nor won an election since it lost its page cache, or has moved."""
        return not same("decide election", not (self._rebooted and not self.intact), self.replica.may(Permission.DECIDE_ELECTION))

    def note_move(self) -> None:
        """A store at a new address may be an old copy. So it counts like one that has lost its page cache."""
        self._rebooted, self._intact_at = True, None
        self.replica.store_moved()
        self.note_reboot()

    def note_reboot(self) -> None:
        """Keep `rebooted` for the start after a kill. The file needs no sync, because the next reboot shows itself."""
        if self.rebooted != self._reboot_noted:
            with suppress(DiskFull):
                if self._reboot_noted:
                    self._store.disk.remove(REBOOTED_PATH)
                else:
                    self._store.disk.open(REBOOTED_PATH).close()
                self._reboot_noted = self.rebooted

    @property
    def unsure(self) -> bool:
        """Whether the queues show records that may be uncommitted, as after recovery and the end of a round; or see `interim`."""
        rule = self.serving.rule
        old = self.interim or (self._store.confirm > self.committed and (rule is None or self._store.confirm > rule.committed))
        assert self.replica.may_serve_reads == self.replica.may(Permission.SERVE_READS)
        return not same("serve reads", not old, self.replica.may_serve_reads)

    def may_lead(self) -> bool:
        return same("lead", self.lost_tail.former is None, self.replica.may(Permission.LEAD))

    def _by_epochs(self) -> bool:
        return same("truncate by epochs", not self.newcomer, self.replica.may(Permission.TRUNCATE_BY_EPOCHS))

    async def open_epoch(self, number: int) -> int:
        """Begin an epoch at the log's end, durably, and return its start. Raises `DiskFull`."""
        if self.epochs.last_number != number:
            epochs = self._of_the_log()
            epochs.append(Epoch(number, self._store.max_phy))
            if len(epochs.entries) > EPOCHS_KEPT:
                epochs.truncate_prefix(self._store.min_phy)
            await self._save(epochs)
        await self._settle_in()
        return self.epochs.entries[-1].start

    def shared_end(self, master: str, epoch: int, theirs: EpochList, their_end: int, *, serves: bool) -> int | None:
        """`common_end` with a broker's log. Raises `CannotFollow` unless that broker `serves` as the master of `epoch`."""
        if not serves or theirs.last_number != epoch:
            raise CannotFollow(f"the broker at {master} does not serve as the master of epoch {epoch}")
        return None if not self._by_epochs() else common_end(self.epochs, self._store.max_phy, theirs, their_end)

    async def adopt(self, epoch: int, theirs: EpochList, their_end: int) -> None:
        end = self._store.max_phy
        if theirs.last_number != epoch or not self.is_current(epoch):
            raise CannotFollow(f"the master's last epoch is {theirs.last_number}, but this broker follows epoch {self.assignment.epoch}")
        if self._by_epochs() and common_end(self.epochs, end, theirs, their_end) not in (None, end):
            raise CannotFollow("the master's log has changed since it was compared with this slave's")
        if theirs.entries != self.epochs.entries:
            await self._save(theirs)
        await self._settle_in()

    async def mark_newcomer(self) -> None:
        """Raises `DiskFull`."""
        if self.position()[0] and not self.newcomer:
            await replace_file(self._store.disk, NEWCOMER_PATH, b"")
            self.newcomer = True
            self.replica.became_newcomer()

    async def _settle_in(self) -> None:
        if self.newcomer:
            await remove_file(self._store.disk, NEWCOMER_PATH)
            self.newcomer = False
            self.replica.joined_group()

    async def trim(self) -> None:
        """Drop the epochs that have no record here. Apache's broker would take them for a part of this log. Raises `DiskFull`."""
        self.committed = min(self.committed, self._store.max_phy)
        self.replica.log_trimmed()
        if (epochs := self._of_the_log()).entries != self.epochs.entries:
            await self._save(epochs)

    def _of_the_log(self) -> EpochList:
        epochs = EpochList(self.epochs.entries)
        epochs.truncate_suffix(self._store.max_phy)
        return epochs

    async def _save(self, epochs: EpochList) -> None:
        await replace_file(self._store.disk, PATH, epochs.encode())
        self.epochs = epochs


async def forget_epochs(disk: Disk) -> bool:
    """Remove the file from a store that is used without elections. Its next records belong to no epoch. Returns whether it was there."""
    await remove_file(disk, NEWCOMER_PATH)
    if disk.exists(PATH):
        disk.remove(f"{PATH}.bak")
    return await remove_file(disk, PATH)


def _load(disk: Disk) -> EpochList:
    try:
        content = read_file(disk, PATH) or read_file(disk, f"{PATH}.bak")  # Apache removes the file before it renames the new one
        return EpochList.decode(content) if content else EpochList()
    except (ValueError, Unreadable) as error:
        raise StoreMismatch(
            f"{PATH} in the store cannot be read: {error}; start this broker with an empty store, and it copies the log from its master"
        ) from None
