"""`ReplicaState`: may this broker's log lead, serve clients, or be truncated? Plain code, without Trio and without disk calls.

A log can be worse than it looks. A crash may have taken records that the broker had acknowledged. The log may begin later than the group's.
Its newest records may be uncommitted. Each such fact is a `Condition`. Each thing that a broker wants to do with its log is a `Permission`.
The table `FORBIDDEN_BY` joins the two, and the roles and electors ask `may`.

A condition comes from a file of the store, from the log's offsets, or from an event, which is a method of `ReplicaState`. Others write the
files: `Identity` (role.json), `GroupFile` (group.json), `LostTail` (lost.json), and `Failover` (the markers `rebooted` and `newcomer`).

Terms. A record is *committed* when enough replicas have it, so that no failover removes it. A log is *intact* if it has each committed
record that this broker has acknowledged. A broker has *rebooted* if it has lost its page cache, which a kill of the process does not cause.
An *epoch* is the time of one elected master. In a *manual* group, the operator chooses the master, and there are no epochs.

Not decided here: which of two logs is better (`Election`, or the controller), at which offset a log is truncated (`common_end`,
`SlaveJoin`), and whether an epoch is used up (`Failover.spent_epoch`).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol

from trmq.log import Store
from trmq.raft.election import Fitness
from trmq.replica.commit import CommitRule
from trmq.replica.quorum import EVERYTHING

from .identity import CLEAN, Identity
from .lost_tail import LostTail


class Condition(Enum):
    """A fact that speaks against a log. Several can hold at once."""

    LOST_TAIL = auto()
    """lost.json: the broker has truncated damaged records, or dropped its whole log, and has not copied that part again."""
    CATCHING_UP = auto()
    """The log is not intact, or nobody knows: after an unclean stop, a lost tail or a move, it has not reached the group's commit yet."""
    REBOOTED = auto()
    """It is catching up after a reboot or a move, and has won no election since. So it probably does lack records."""
    LACKS_OLDER_RECORDS = auto()
    """group.json: the log began with its master's last file, and the group still has the records before that."""
    UNFIT = auto()
    """Its disk is too full or unreadable, or it has given up the role for another ailment: see `FitnessCheck.avoids_role`."""
    STOPPING = auto()
    """The broker drains its producers before a stop: it only hands over, and forwards their sends until they have moved."""
    UNCOMMITTED_VISIBLE = auto()
    """The queues show records that are not known to be committed. Recovery and the end of a role put the whole log into the queues."""
    INTERIM_MASTER = auto()
    """The broker has just won a vote, and a voter whose log begins earlier is catching up to take over."""
    NEWCOMER = auto()
    """The log comes from other elections than the present ones, such as those of a former controller."""
    NO_FORMER_MASTER = auto()
    """role.json: the store has never been a master's, or has followed another master since. So it has only copied its last records."""


class Permission(Enum):
    """Something that a broker wants to do with its log. `FORBIDDEN_BY` says which conditions forbid it."""

    LEAD = auto()
    """Become the master, by an election or by the operator's command."""
    STAY_LEADER = auto()
    """Keep the master's role although a broker in better shape could take it."""
    TAKE_OVER = auto()
    """Get the role from a master that works, in a transfer."""
    DECIDE_ELECTION = auto()
    """Count towards a majority that elects at once. Without this, an election that needs this broker waits a while for all members."""
    VOUCH_FOR_COMMITS = auto()
    """Assure an election that the log is intact. A winner without that assurance doubts the offsets of consumers."""
    SERVE_AS_MASTER = auto()
    """As an elected master: answer clients, run timers, and pass tables on. Without this, it only lets its slaves copy the log."""
    SERVE_READS = auto()
    """Answer pulls, pops and queries, in any role."""
    TRUNCATE_BY_EPOCHS = auto()
    """Under elections: give up the tail from where the log's epochs differ from the master's, without an operator."""
    TRUNCATE_BY_RECORDS = auto()
    """In a manual group: give up the tail from where the log's records differ from the master's, without an operator."""


FORBIDDEN_BY: dict[Permission, tuple[Condition, ...]] = {
    # The broker acknowledged the lost records. As the master it would make the others truncate their copies, which may be the last.
    Permission.LEAD: (Condition.LOST_TAIL,),
    # Neither forbids LEAD: this log may be the only one with the newest committed records. It wins, lets a slave copy, and hands over.
    Permission.STAY_LEADER: (Condition.LACKS_OLDER_RECORDS, Condition.UNFIT),
    Permission.TAKE_OVER: (Condition.LACKS_OLDER_RECORDS, Condition.UNFIT, Condition.STOPPING),
    # A and B had a record, B lost it in a power cut, and A is down. B and C are a majority, and would elect a log without that record.
    Permission.DECIDE_ELECTION: (Condition.REBOOTED,),
    # Consumers may have read a record that this log has lost. The winner would give its queue offset to a message that they then skip.
    Permission.VOUCH_FOR_COMMITS: (Condition.CATCHING_UP,),
    # It would move consumers, timers and transactions past the older records, which another broker still has.
    Permission.SERVE_AS_MASTER: (Condition.LACKS_OLDER_RECORDS,),
    # A failover may replace an uncommitted record, and its reader would skip the replacement. An interim master's would skip old records.
    # A change of this row must also be made in `may_serve_reads`.
    Permission.SERVE_READS: (Condition.UNCOMMITTED_VISIBLE, Condition.INTERIM_MASTER),
    # The present elections never saw this log. Their winner may lack its committed records, and may use its epoch numbers again.
    Permission.TRUNCATE_BY_EPOCHS: (Condition.NEWCOMER,),
    # A slave that has more than its master shows that the master has lost data. The slave may have the only copy.
    # `Joining` also takes this answer for "was a master", which role.json keeps. Mind that before you add a condition.
    Permission.TRUNCATE_BY_RECORDS: (Condition.NO_FORMER_MASTER,),
}
"""A permission is given unless one of its conditions holds. Each comment says what would happen otherwise."""


class Loss(Enum):
    """What the last stop may have taken from the end of the log."""

    NOTHING = auto()
    PROCESS_MEMORY = auto()
    """At most what a killed process had not written. The log is `CATCHING_UP`."""
    PAGE_CACHE = auto()
    """All that was not flushed. The log is `REBOOTED` too."""


def loss_at_start(identity: Identity, last_stop: str, boot_id: str, *, sync_flush: bool, has_cut_bytes: bool = False) -> Loss:
    """Judge the last stop. `last_stop` is recovery's word for it, and `boot_id` the machine's present one, or "" if it has none.

    `has_cut_bytes` says that recovery has removed something after the log's end, or has found a checksum for a record there.
    """
    only_killed = boot_id != "" and identity.boot_id == boot_id
    # A power cut takes the newest flush mark along. So damage among the last flushed records looks like a torn write.
    if has_cut_bytes and not only_killed and last_stop not in CLEAN:
        return Loss.PAGE_CACHE
    # Recovery finds no log, but role.json shows that the store has served: a power cut took a log that was never flushed.
    log_vanished = last_stop == "new" and bool(identity.role)
    clean = last_stop in CLEAN and not log_vanished
    # Under SYNC_FLUSH a broker acknowledges only flushed records. But no stop undoes an earlier loss that was not made up (`catches_up`).
    if (clean or sync_flush) and not identity.catches_up:
        return Loss.NOTHING
    # If the machine had rebooted before the last start, the marker `rebooted` says so.
    return Loss.PROCESS_MEMORY if only_killed or sync_flush else Loss.PAGE_CACHE


class GroupStart(Protocol):
    """The part of group.json that is needed here. `lacks_from` is the start of the group's log if this log begins later, else None."""

    @property
    def lacks_from(self) -> int | None: ...


class StoreFiles(Protocol):
    """The present content of role.json, group.json and lost.json. `ReplicaState` keeps no copy, so the two cannot differ."""

    @property
    def identity(self) -> Identity: ...
    @property
    def group_file(self) -> GroupStart: ...
    @property
    def lost_tail(self) -> LostTail: ...


class ReplicaState:
    """Knows which conditions hold for this broker's log, and answers what the broker may do with it.

    It lives as long as the store is open. It begins as the state of a manual group; under elections, `elections_began` follows at once.
    """

    def __init__(self, store: Store, files: StoreFiles) -> None:
        self._store = store
        self._files = files
        self.lost_tail = files.lost_tail
        self.committed = EVERYTHING
        """The log offset below which all records are known to be committed. It can be beyond the end of a slave's log."""
        self.is_unfit: Callable[[], bool] = lambda: store.refuse_writes is not None
        """Whether `Condition.UNFIT` holds. Under elections, `FitnessCheck` replaces this function."""
        self._intact_at: int | None = 0
        """The log is intact when it reaches this offset. None from a possible loss until the broker hears of a commit."""
        self._rebooted = False
        """It has rebooted or moved, and has won no election since. This counts only while the log is not intact."""
        self._rule: CommitRule | None = None
        """While the broker serves as an elected master: its rule, whose commit is newer than `committed`."""
        self._newcomer = False
        self._interim = False
        self._stopping = False

    # --- questions

    def may(self, permission: Permission) -> bool:
        return not any(map(self.holds, FORBIDDEN_BY[permission]))

    def holds(self, condition: Condition) -> bool:
        match condition:
            case Condition.LOST_TAIL:
                return self.lost_tail.former is not None
            case Condition.CATCHING_UP:
                return not self.intact
            case Condition.REBOOTED:
                return self._rebooted and not self.intact
            case Condition.LACKS_OLDER_RECORDS:
                return self._files.group_file.lacks_from is not None
            case Condition.UNFIT:
                return self.is_unfit()
            case Condition.STOPPING:
                return self._stopping
            case Condition.UNCOMMITTED_VISIBLE:
                return self._store.confirm > max(self.committed, 0 if self._rule is None else self._rule.committed)
            case Condition.INTERIM_MASTER:
                return self._interim
            case Condition.NEWCOMER:
                return self._newcomer
            case Condition.NO_FORMER_MASTER:
                return not self._files.identity.was_master

    @property
    def may_serve_reads(self) -> bool:
        """`may(Permission.SERVE_READS)` without its calls, because each pull asks. A test keeps the two equal."""
        visible_end = self._store.confirm
        return not self._interim and (visible_end <= self.committed or (self._rule is not None and visible_end <= self._rule.committed))

    @property
    def refusal_to_lead(self) -> str | None:
        """For the operator: why this broker must not become the master, and what to do. None if it may."""
        return None if self.may(Permission.LEAD) else self.lost_tail.refusal

    def fitness(self) -> Fitness:
        """The answers that a Raft election needs."""
        return self.fitness_for_a_vote(Fitness(unfit_to_lead=not self.may(Permission.TAKE_OVER), log_start=self._store.min_phy))

    def fitness_for_a_vote(self, last: Fitness) -> Fitness:
        """`last`, with fresh answers for the two fields that go out with a vote."""
        return last._replace(intact=self.may(Permission.VOUCH_FOR_COMMITS), rebooted=not self.may(Permission.DECIDE_ELECTION))

    @property
    def intact(self) -> bool:
        """Whether the log is known to have each committed record that this broker has acknowledged."""
        return self._intact_at is not None and self._store.max_phy >= self._intact_at

    # --- events

    def elections_began(self, loss: Loss, *, reboot_marked: bool, newcomer_marked: bool) -> None:
        """The store was opened under elections. No record counts as committed before a master says so."""
        self.committed = 0
        self._newcomer = newcomer_marked
        # The marker: the machine rebooted, and then the process was killed before it caught up. The boot id shows only the kill.
        self._rebooted = loss is Loss.PAGE_CACHE or reboot_marked
        if loss is not Loss.NOTHING or reboot_marked or self.holds(Condition.LOST_TAIL):
            self._intact_at = None

    def commit_heard(self, committed: int) -> None:
        """A master has committed the log up to this offset."""
        if committed > self.committed:
            self.committed = committed
            # The first commit after a loss covers all that was committed before. A slave under load might never reach the newest one.
            if self._intact_at is None:
                self._intact_at = committed

    def log_trimmed(self) -> None:
        """A slave's role begins or ends, perhaps after a truncation. What was heard about offsets beyond the log is forgotten."""
        self.committed = min(self.committed, self._store.max_phy)

    def generation_joined(self) -> None:
        """The log is a prefix of a master's after a forced switch. The former masters' commits beyond its end may be void."""
        self.log_trimmed()
        if not self.intact:
            self._intact_at = None

    def tail_lost(self, at: int, epoch: int, end: int) -> None:
        """The log is damaged from `at` on. It ended at `end`, in this epoch."""
        self.lost_tail.note(at, epoch, end)
        self._intact_at = None

    def store_moved(self) -> None:
        """The store runs at a new address. It may be an old copy, such as a disk's snapshot, so it counts like one after a reboot."""
        self._rebooted = True
        self._intact_at = None

    def election_won(self) -> None:
        """This log is the group's now, so no better one is left to wait for. It is not intact yet: it may still have lost records."""
        self._rebooted = False

    def role_taken(self, rule: CommitRule | None) -> None:
        """The broker begins to serve as the master with this rule, or as a slave."""
        self._rule = rule

    def interim_changed(self, is_interim: bool) -> None:
        self._interim = is_interim

    def stop_began(self) -> None:
        self._stopping = True

    def became_newcomer(self) -> None:
        """The log has epochs, but the controller does not know this store."""
        self._newcomer = True

    def joined_group(self) -> None:
        """The log has continued a master's, or has become the master's. So its epochs are the group's."""
        self._newcomer = False
