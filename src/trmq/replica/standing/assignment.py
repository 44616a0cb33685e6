"""`Failover`: what a broker knows of its group's elections. That is its newest role assignment, and the epochs of its log.

An *elector* finds out who the master is, by the brokers' own Raft vote or from a controller. It gives the broker a `RoleAssignment`. Each
election has a higher *epoch*, and an epoch has one master. The broker serves in one role for one *round*. A new assignment fences the old
one at once, but the round ends some steps later. So `assignment` can be ahead of `serving`.

The *epochs of a log* are a list of the offsets at which each master began to write. Two logs are equal as far as their lists agree, so a
slave finds a diverged tail by comparing the lists (as with Kafka's leader epochs). An epoch is durable before its first record is written
or copied. Otherwise a crash could leave records under the epoch of another master, and different logs would count as equal.

Whether the log may lead, serve or be truncated is decided by `ReplicaState`. `Failover` tells it the events of elections, and keeps its two
marker files.

Source: ref:ha#4.3, #4.7; `ReplicasManager`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import attrs
import trio

from trmq.errors import ConfigError, DiskFull, StoreMismatch, Unreadable
from trmq.host import Disk
from trmq.log import Store
from trmq.log.base.inventory import Inventory
from trmq.replica.commit import CommitRule
from trmq.replica.epoch_session import common_end
from trmq.replica.epochs import Epoch, EpochList
from trmq.replica.slave_session import CannotFollow
from trmq.runtime.durable_file import read_file, remove_file
from trmq.runtime.signals import Signal
from trmq.wire.bodies.sites import SiteState

from .committed_marks import CommittedMarks
from .replica_state import Condition, Loss, Permission, ReplicaState

PATH = "epochFileCheckpoint"
"""The epochs of the log, with Apache's name and format."""
NEWCOMER_PATH = "trmq/newcomer"
"""Marks a log from other elections than the present ones. Their winner may lack its committed records, and may use its epochs again. So it
is compared by its records and never truncated, until this broker has followed a master or has become one."""
REBOOTED_PATH = "trmq/rebooted"
"""Marks a log that has not caught up since the machine lost its page cache, or since the store moved."""
EPOCHS_KEPT = 900
"""Beyond this number, the epochs of expired segments are dropped. An Apache master can send 1,000."""


@attrs.frozen
class RoleAssignment:
    """The result of an election. `master` is the master's client address, "" while none is known. Only the master itself has a `rule`,
    which decides when a record is committed."""

    epoch: int = 0
    master: str = ""
    rule: CommitRule | None = None
    intact: bool = False
    """The election has shown that this master has every committed record."""


class Elector(Protocol):
    """Gives the broker its assignments: `GroupVote` or `ControllerLink`."""

    async def own_id(self) -> int:
        """The broker's id while it is a slave."""

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Give the broker its assignments. The broker's port must be open."""

    async def transfer(self, broker_id: int) -> None:
        """Begin to hand the master's role to the slave with this id. Raises `TrmqError`."""

    def lineup(self) -> list[int]:
        """The ids of the group's brokers, dead ones too, in an order that all groups on these machines share. Empty if there is none."""

    async def change_voters(self, peers: str) -> None:
        """Replace the voters by `peers`, in the form of dLegerPeers. Returns when the change is final. Raises `ConfigError`."""

    async def retire(self) -> None:
        """The master is about to stop, and its slaves have its log. The elector may begin the next election now."""

    def on_loss(self) -> None:
        """The log has just lost its tail. From this step on, it must not be elected for what it had."""


class Sites(Protocol):
    """Switches a voting group to other voters. The lists have sorted ids."""

    def state(self) -> SiteState:
        """The state of the sites. Only the fields that the vote knows are filled in."""

    async def begin(self, goal: tuple[str, ...]) -> None:
        """At the master: begin a switch to the voters `goal`, and return when a majority has saved that goal.

        Each later master goes on towards it. Raises `ConfigError`.
        """

    async def force(self, members: tuple[str, ...], known_generation: int) -> None:
        """At one of `members`: force a switch to them, and return when this broker has saved them as the voters.

        They elect a master when all have answered. Raises `ConfigError`.
        """


def no_voters(broker_name: str) -> ConfigError:
    return ConfigError(f"{broker_name} has no voters: that needs enableDLegerCommitLog=true")


class Failover:
    """A broker's newest role assignment, and the epochs of its log. It lives as long as the store is open.

    The broker begins as a slave without a master. `end_round` ends the present round, and `loss` is what the last stop may have taken.
    Raises `StoreMismatch` if the epochs cannot be read.
    """

    elector: Elector
    """Set before the first round."""

    def __init__(
        self, store: Store, replica: ReplicaState, end_round: Callable[[], None], loss: Loss, inventory: Inventory | None = None
    ) -> None:
        self._store = store
        self._inventory = inventory or Inventory(store.disk)
        self._end_round = end_round
        self.replica = replica
        self.own_id = 0
        """The broker's id while it is a slave; 0 until the elector has told it."""
        self.assignment = RoleAssignment()
        """The newest assignment. Its epoch never falls."""
        self.serving = self.assignment
        """The assignment with which the present round began."""
        self.epochs = load_epochs(store.disk)
        """Always durable. A slave's list is its master's, so it can name epochs beyond the slave's log."""
        self.marks = CommittedMarks(store, lambda phy: self.epochs.at(phy).number, self.committed, self._inventory)
        self.spent_epoch = self.epochs.last_number
        """This broker must not become the master of this epoch or an earlier one. It may have lost records that it wrote there. It would
        write others at their offsets, and a slave that has the lost ones could not tell the two logs apart."""
        self.late_epoch = -1
        """The last epoch whose master has told this slave that it lacks older records, and so serves no client."""
        self.chosen_epoch = -1
        """The last epoch for which an operator has chosen this broker as the master. The spread of masters respects that."""
        self.elections = 0
        """How many epochs with a master this broker has known since the store was opened."""
        self._last_elected_epoch = 0
        self.wake = Signal()
        """Asks the elector to look at the group now."""
        self.on_master: Callable[[RoleAssignment], None] = lambda former: None
        """Tells the present role that the master of the former assignment is no longer the master."""
        self.on_beat: Callable[[], None] = lambda: None
        """The elector calls this at least once for each of its heartbeats."""
        self.work_done: Callable[[], object] = tuple
        """Its result changes while the broker reads its log for a promotion."""
        self._work_seen: object = None
        self.voters = ""
        """Under a vote: the list that counts now, in the form of dLegerPeers."""
        self.sites: Sites | None = None
        """Set under a vote."""
        self.is_standby = False
        self.standby_ids: frozenset[int] = frozenset()
        """The broker ids of the group's standbys. A switch changes them while the links stay open."""
        self.generation = 0
        """The generation of the saved vote."""
        self.site_watchers: list[Callable[[], None]] = []
        """They are called when `is_standby`, `standby_ids` or `generation` has changed."""
        self.routed_generation: Callable[[], int] = int
        """The highest generation that a name server tells for this group. A voter of an earlier one does not lead."""
        self.problem = "no election yet"
        """For the operator: why the broker has no master, or ""."""
        self.heard = replica.commit_heard
        """For the slave's replication, which calls it for each transfer of records."""
        newcomer_marked = store.disk.exists(NEWCOMER_PATH)
        self._reboot_marked = store.disk.exists(REBOOTED_PATH)
        replica.elections_began(loss, reboot_marked=self._reboot_marked, newcomer_marked=newcomer_marked)
        self.update_reboot_marker()

    # --- assignments

    def assign(self, assignment: RoleAssignment) -> None:
        """Take a newer assignment. From this moment, the broker commits and acknowledges nothing under the former one."""
        former = self.assignment
        self.assignment = assignment
        assert assignment.epoch >= former.epoch
        was_master = former.rule is not None
        is_master = assignment.rule is not None
        if (assignment.master or is_master) and assignment.epoch > self._last_elected_epoch:
            self.elections += 1
            self._last_elected_epoch = assignment.epoch
        if is_master:
            self.replica.election_won()
            self._work_seen = self.work_done()
        # The deposed master's round runs for some more steps, and this broker may vote for another one meanwhile. A late ack of a slave
        # must not commit a record then: its producer would get a success, and the winner may lack it.
        if former.rule is not None:
            former.rule.over = True
            self.spent_epoch = max(self.spent_epoch, former.epoch)
        # A slave that only gets another master keeps its round, and so its clients.
        if was_master or is_master:
            self._end_round()
        if former.master or assignment.master:
            self.on_master(former)

    def resign(self, rule: CommitRule) -> None:
        """Give up the assignment with this rule. The elector then lets the group elect again."""
        # The caller may have waited, and the broker may have won a newer election meanwhile. That one stays.
        if self.assignment.rule is rule:
            self.assign(RoleAssignment(self.assignment.epoch))
            self.wake.set()

    def begin_serving(self, assignment: RoleAssignment) -> None:
        """The next round serves under this assignment."""
        self.serving = assignment
        self.replica.role_taken(assignment.rule)

    def has_advanced(self) -> bool:
        """For a winner that does not serve yet: whether its promotion has advanced since the last call. Then it is busy, and does not hang.

        After a kill of all brokers, each may have much of its log to read. The next winner would begin that work anew."""
        before = self._work_seen
        self._work_seen = self.work_done()
        return self._work_seen != before

    def is_current(self, epoch: int) -> bool:
        """Whether the master of this epoch is still the one to follow."""
        return self.assignment.epoch == epoch

    def report(self) -> dict[str, str]:
        """The keys that an election adds to GET_BROKER_RUNTIME_INFO."""
        rule = self.serving.rule
        waits_for = "" if rule is None else ",".join(map(str, sorted(rule.quorum.among or ())))
        return {"haEpoch": str(self.assignment.epoch), "haCommitted": str(self.committed()), "haWaitsFor": waits_for}

    # --- the log

    def committed(self) -> int:
        """The end of the committed log, as far as this broker knows it."""
        return self.replica.committed if self.serving.rule is None else self.serving.rule.committed

    def own_end(self) -> int:
        """The end of the copy that this broker may count as a replica."""
        return self._store.flushed if self._store.config.sync_flush else self._store.log.max_phy

    def position(self) -> tuple[int, int]:
        """The epoch of the last record, and the end of the undamaged log. Elections compare logs by it."""
        damaged_at = self.replica.lost_tail.damaged_at
        # The damaged tail is not truncated yet, for example because the disk has no room to save it. It must not win an election.
        end = self._store.max_phy if damaged_at is None else damaged_at
        return self.epochs.at(end - 1).number, end

    def lose_tail(self, at: int) -> None:
        """Note that the log is damaged from `at` on. The broker gives up a master's role, and the elector is told."""
        self.replica.tail_lost(at, *self.position())
        # This slave was elected for its long log, and found the damage before it served. As the master without that tail, it would make
        # the others truncate committed records.
        if self.assignment.rule is not None:
            self.resign(self.assignment.rule)
        self.elector.on_loss()
        self.wake.set()

    # --- the marker files

    def note_move(self) -> None:
        """The store runs at another address than before."""
        self.replica.store_moved()
        self.update_reboot_marker()

    def update_reboot_marker(self) -> None:
        """Make the marker agree with `Condition.REBOOTED`. The electors call this regularly, so a full disk only delays it.

        The machine reboots, the broker starts, and is killed before it has caught up. The next start finds the same boot id, and without
        the marker it would see only a kill. The file needs no sync: only a reboot can lose it, and that changes the boot id."""
        rebooted = self.replica.holds(Condition.REBOOTED)
        if rebooted != self._reboot_marked:
            with suppress(DiskFull):
                if rebooted:
                    self._store.disk.open(REBOOTED_PATH).close()
                else:
                    self._store.disk.remove(REBOOTED_PATH)
                self._reboot_marked = rebooted

    async def mark_newcomer(self) -> None:
        """Mark a log that has epochs as a newcomer's, durably. Raises `DiskFull`.

        Call this before the store gets its id from a controller.
        """
        # The log has epochs, which this controller has not given out: the group comes from a vote, or from a controller that is lost.
        has_epochs = self.position()[0] > 0
        if has_epochs and not self.replica.holds(Condition.NEWCOMER):
            await self._inventory.replace(NEWCOMER_PATH, b"")
            self.replica.became_newcomer()

    async def _unmark_newcomer(self) -> None:
        if self.replica.holds(Condition.NEWCOMER):
            await self._inventory.remove(NEWCOMER_PATH)
            self.replica.joined_group()

    # --- epochs

    async def open_epoch(self, number: int) -> int:
        """For a new master: begin an epoch at the log's end, durably, and return its start. Raises `DiskFull`."""
        # A master can have several rounds in one epoch. The epoch keeps the start that it got in the first.
        if self.epochs.last_number != number:
            epochs = self._epochs_with_records()
            epochs.append(Epoch(number, self._store.max_phy))
            if len(epochs.entries) > EPOCHS_KEPT:
                epochs.truncate_prefix(self._store.min_phy)
            await self._save(epochs)
        await self._unmark_newcomer()
        return self.epochs.entries[-1].start

    def shared_end(self, master: str, epoch: int, theirs: EpochList, their_end: int, *, serves: bool) -> int | None:
        """For a slave: the offset up to which its log equals that of the broker at `master`. It may truncate the rest. None if the epochs
        cannot tell. Raises `CannotFollow` unless that broker `serves` as the master of `epoch`."""
        # The winner may have crashed since, and be back as a slave without the end of its log. Truncating to that log would remove
        # committed records. Or it has not opened its epoch yet, or already a later one.
        if not serves or theirs.last_number != epoch:
            raise CannotFollow(f"the broker at {master} does not serve as the master of epoch {epoch}")
        if not self.replica.may(Permission.TRUNCATE_BY_EPOCHS):
            return None
        return common_end(self.epochs, self._store.max_phy, theirs, their_end)

    async def adopt(self, epoch: int, theirs: EpochList, their_end: int) -> None:
        """For a slave that is about to copy: take the epochs that the master of `epoch` has sent over its HA port, durably.

        Raises `CannotFollow` if this log is not a prefix of the master's, and `DiskFull`."""
        end = self._store.max_phy
        # Another election came between the comparison of the logs and this connection.
        if theirs.last_number != epoch or not self.is_current(epoch):
            raise CannotFollow(f"the master's last epoch is {theirs.last_number}, but this broker follows epoch {self.assignment.epoch}")
        # The comparison used another connection. Since then, an Apache master may have lost its end in a crash, and resumed its epoch. This
        # slave's tail would pass for a part of that master's log. A newcomer's epochs prove nothing: its records were compared.
        epochs_are_comparable = self.replica.may(Permission.TRUNCATE_BY_EPOCHS)
        if epochs_are_comparable and common_end(self.epochs, end, theirs, their_end) not in (None, end):
            raise CannotFollow("the master's log no longer contains all of this slave's log, although it did when the two were compared")
        if theirs.entries != self.epochs.entries:
            await self._save(theirs)
        await self._unmark_newcomer()

    async def trim(self) -> None:
        """Drop the epochs that have no record here. Apache's broker would take them for a part of this log. Raises `DiskFull`."""
        self.replica.log_trimmed()
        if (epochs := self._epochs_with_records()).entries != self.epochs.entries:
            await self._save(epochs)

    def _epochs_with_records(self) -> EpochList:
        """A copy of the epochs, without those that begin at the log's end or later.

        Such epochs were adopted but not copied yet, or their records were truncated or lost.
        """
        epochs = EpochList(self.epochs.entries)
        epochs.truncate_suffix(self._store.max_phy)
        return epochs

    async def _save(self, epochs: EpochList) -> None:
        await self._inventory.replace_in_parallel(PATH, epochs.encode())
        self.epochs = epochs


async def forget_epochs(disk: Disk) -> bool:
    """Remove the epochs of a store that is used without elections: its next records belong to none. Returns whether it had the file."""
    await remove_file(disk, NEWCOMER_PATH)
    # The backup goes first. After a crash between the two steps, `load_epochs` would otherwise find old epochs in it.
    if disk.exists(PATH):
        disk.remove(f"{PATH}.bak")
    return await remove_file(disk, PATH)


def load_epochs(disk: Disk) -> EpochList:
    try:
        # Apache's broker removes the file before it renames the new one. If it crashed in between, only the backup is there.
        content = read_file(disk, PATH) or read_file(disk, f"{PATH}.bak")
        return EpochList.decode(content) if content else EpochList()
    except (ValueError, Unreadable) as error:
        raise StoreMismatch(
            f"{PATH} in the data directory cannot be read: {error}; start this broker with an empty data directory, and it copies the log "
            "from its master"
        ) from None
