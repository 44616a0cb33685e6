"""Seeded bugs of automatic failover. Each removes one protection, and names the clauses and the story that notice it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from support.patching import after, nothing, pin
from support.seeded import Patch, bug
from trmq.broker.membership.failover.master import ElectedMaster
from trmq.broker.membership.failover.slave import ElectedJoining
from trmq.broker.membership.failover.vote import GroupVote
from trmq.broker.services.changes.elected import ElectedChanges
from trmq.broker.serving.handlers.consume import offset
from trmq.broker.state import round as round_module
from trmq.broker.state.round import Round
from trmq.broker.tables.log import change_reader
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.broker.tables.log.lock_journal import LockJournal
from trmq.controller.decide import Rules
from trmq.controller.elect import Elector
from trmq.raft.election import Election
from trmq.raft.messages import Position, Vote
from trmq.raft.vote_file import VoteFile
from trmq.replica import join_protocol
from trmq.replica.commit import Majority
from trmq.replica.epoch_session import EpochSession
from trmq.replica.epoch_transfer import EpochMasterEnd
from trmq.replica.epochs import Epoch, EpochList
from trmq.replica.quorum import EVERYTHING, Quorum
from trmq.replica.slave_session import CannotFollow
from trmq.replica.standing import assignment
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.lost_tail import LostTail
from trmq.replica.standing.replica_state import ReplicaState
from trmq.replica.sync_state_set import SyncStateSet
from trmq.replica.write_policy import ElectedPolicy
from trmq.wire.command import Command, encode_response

CUT_OFF, ONE_SLAVE = "the_master_is_cut_off/controller", "a_record_reaches_one_of_two_slaves/controller"
EMPTY_EPOCH, ADDED = "the_master_dies_in_an_empty_epoch/controller", "the_master_misses_that_a_slave_was_added/controller"
CHANGED = "the_tables_change_before_a_failover/vote"
LOCKED = "two_members_want_the_queues_across_a_failover/vote"
BLACKOUT = "the_power_fails_at_an_election/vote"


# --- epochs


@bug("P-EL-2", stories=(EMPTY_EPOCH,))
def an_equal_start_is_dropped(patch: Patch) -> None:
    """Apache's trap H15."""
    append = EpochList.append

    def unless_equal(self: EpochList, epoch: Epoch) -> None:
        if not self.entries or self.entries[-1].start != epoch.start:
            append(self, epoch)

    patch.setattr(EpochList, "append", unless_equal)
    patch.setattr(EpochList, "truncate_suffix", lambda self, end: None)


@bug("P-EL-2", stories=("the_only_member_restarts/controller",))
def a_returning_master_opens_no_epoch(patch: Patch) -> None:
    open_epoch = Failover.open_epoch

    async def unless_it_was_the_master(self: Failover, number: int) -> int:
        return await open_epoch(self, self.epochs.last_number if self.spent_epoch else number)

    patch.setattr(Failover, "open_epoch", unless_it_was_the_master)


@bug("P-EL-2", stories=(EMPTY_EPOCH,))
def epochs_are_not_saved(patch: Patch) -> None:
    async def only_in_memory(self: Failover, epochs: EpochList) -> None:
        self.epochs = epochs

    patch.setattr(Failover, "_save", only_in_memory)


@bug("P-EL-2", stories=(EMPTY_EPOCH,))
def slaves_copy_no_epochs(patch: Patch) -> None:
    patch.setattr(Failover, "adopt", nothing)


@bug("P-EL-3", stories=(CUT_OFF,))
def a_diverged_tail_stays(patch: Patch) -> None:
    patch.setattr(join_protocol, "may_follow", lambda log, join: "follow")
    patch.setattr(assignment, "common_end", lambda *_: None)
    patch.setattr(ElectedJoining, "_common_end", nothing)


@bug("P-EL-10", stories=(CUT_OFF,))
def a_former_master_waits_for_the_operator(patch: Patch) -> None:
    def refuse(self: ElectedJoining, truncation: object) -> None:
        raise CannotFollow("diverged")

    patch.setattr(ElectedJoining, "_truncate", refuse)


@bug("P-EL-1", "P-EL-4", stories=("the_master_restarts_without_its_last_records/controller",))
def a_master_resumes_its_epoch(patch: Patch) -> None:
    led_by = Elector.led_by
    pin(patch, Failover, "spent_epoch", 0)
    patch.setattr(Elector, "led_by", lambda self, master: self.group if self.group.master_epoch else led_by(self, master))


# --- commit


@bug("P-EL-4", "P-EL-11", stories=("the_master_dies_with_an_unconfirmed_record/controller",))
def a_timeout_is_a_success(patch: Patch) -> None:
    """Apache's controller mode answers FLUSH_SLAVE_TIMEOUT."""
    patch.setattr(round_module, "committed_frames", lambda rule, batch, flushed, held: batch.frames(flushed, held))


@bug("P-EL-5", stories=("the_master_is_cut_off/vote",))
def masters_show_uncommitted_records(patch: Patch) -> None:
    patch.setattr(ElectedPolicy, "confirm_limit", lambda self: None)
    pin(patch, ReplicaState, "may_serve_reads", True)


@bug("P-EL-5", stories=(ONE_SLAVE,))
def slaves_show_uncommitted_records(patch: Patch) -> None:
    pin(patch, EpochSession, "committed", EVERYTHING)
    pin(patch, EpochSession, "master_committed", EVERYTHING)


@bug("P-EL-5", stories=(ONE_SLAVE,))
def the_confirm_offset_is_the_end_of_the_log(patch: Patch) -> None:
    patch.setattr(EpochMasterEnd, "_committed", property(lambda self: lambda: self.next_offset, lambda self, new: None))


@bug("P-EL-5", stories=(ONE_SLAVE,))
def recovered_records_count_as_committed(patch: Patch) -> None:
    pin(patch, ReplicaState, "may_serve_reads", True)


@bug("P-EL-5", stories=("an_old_record_reaches_a_majority/vote",))
def old_records_are_committed_by_count(patch: Patch) -> None:
    """Apache's trap H30."""
    pin(patch, Majority, "start", -1)
    patch.setattr(ElectedMaster, "run", nothing)


@bug("P-EL-6", stories=("the_master_is_cut_off/vote",))
def half_is_a_majority(patch: Patch) -> None:
    after(patch, Majority, "__init__", lambda rule: setattr(rule, "_quorum", rule.quorum._replace(size=rule.quorum.size - 1)))


@bug("P-EL-6", stories=(BLACKOUT,))
def slaves_report_before_the_flush(patch: Patch) -> None:
    """Apache's trap H28."""
    pin(patch, EpochSession, "sync_flush", False)


# --- tables


@bug("P-EL-12", stories=(CHANGED,))
def a_new_master_applies_no_changes(patch: Patch) -> None:
    patch.setattr(ChangeReader, "apply", nothing)


@bug("P-EL-12", stories=(CHANGED,))
def a_start_skips_the_changes_in_its_log(patch: Patch) -> None:
    patch.setattr(change_reader, "_load", lambda disk: None)


@bug("P-EL-12", stories=(CHANGED,))
def changes_are_answered_before_their_commit(patch: Patch) -> None:
    patch.setattr(ElectedChanges, "commit", lambda self, probe=False: self.write())


@bug("P-EL-12", stories=(CHANGED,))
def offsets_are_answered_before_their_commit(patch: Patch) -> None:
    patch.setattr(ElectedChanges, "answer_commit", lambda self, command, answer, key, queue_id: answer)


@bug("P-EL-12", stories=(CHANGED,))
def slaves_confirm_offsets(patch: Patch) -> None:
    confirmed = offset._confirmed

    def anywhere(round_: Round, command: Command, *rest: Any) -> object:
        return encode_response(command, 0) if round_.broker.is_slave else confirmed(round_, command, *rest)

    patch.setattr(offset, "_confirmed", anywhere)


# --- locks


@bug("P-LCK-4", stories=(LOCKED,))
def a_new_master_has_no_locks(patch: Patch) -> None:
    patch.setattr(LockJournal, "take_over", nothing)


@bug("P-LCK-4", stories=(LOCKED,))
def locks_are_granted_before_their_commit(patch: Patch) -> None:
    patch.setattr(LockJournal, "granted", lambda self, *lock: self._write_all(*lock, released=False))


# --- votes


@bug("P-EL-1", stories=(BLACKOUT,))
def votes_are_not_saved(patch: Patch) -> None:
    """Apache's trap H26."""
    patch.setattr(VoteFile, "save", nothing)


@bug("P-EL-4", stories=("a_lagging_slave_outlives_the_others/vote",))
def votes_ignore_the_log(patch: Patch) -> None:
    pin(patch, Election, "position", Position(0, 0))


@bug("P-EL-4", stories=("the_power_fails_while_a_wiped_voter_catches_up/vote",))
def the_floor_ends_before_the_flush(patch: Patch) -> None:
    patch.setattr(GroupVote, "_flush_for", nothing)


@bug("P-EL-4", stories=("the_second_copy_is_wiped/vote",))
def a_wiped_voter_votes_at_once(patch: Patch) -> None:
    load = VoteFile.load
    patch.setattr(VoteFile, "load", lambda self: load(self) or Vote(0, None, None))
    patch.setattr(Election, "forget", lambda self, now: None)


@bug("P-EL-4", stories=("the_second_copy_is_damaged/vote",))
def a_voter_ignores_its_lost_tail(patch: Patch) -> None:
    patch.setattr(Election, "lost", lambda self, floor, now: None)


# --- the SyncStateSet


@bug("P-EL-4", stories=("the_second_copy_is_damaged/controller",))
def a_lost_tail_is_not_saved(patch: Patch) -> None:
    patch.setattr(LostTail, "save", nothing)


def _wait_only_for(patch: Patch, chosen: Callable[[SyncStateSet, int], bool]) -> None:
    def only_these(rule: SyncStateSet) -> None:
        slaves = frozenset(slave for slave in rule.quorum.among or () if chosen(rule, slave))
        rule._quorum = Quorum(1 + len(slaves), slaves)

    after(patch, SyncStateSet, "_count", only_these)


@bug("P-EL-7", stories=(CUT_OFF,))
def the_set_shrinks_before_the_controller_agrees(patch: Patch) -> None:
    """Apache's trap H17."""
    _wait_only_for(patch, lambda rule, slave: slave in rule.replicas.identified)


@bug("P-EL-9", stories=(CUT_OFF,))
def an_isolated_master_goes_on_alone(patch: Patch) -> None:
    """Apache's trap H20."""
    _wait_only_for(patch, lambda rule, slave: not rule._lags(slave, rule._clock()))
    patch.setattr(SyncStateSet, "expect", lambda self, alive: None)
    patch.setattr(SyncStateSet, "_refusal", lambda self: None)


@bug("P-EL-7", stories=(ONE_SLAVE,))
def one_slave_is_enough(patch: Patch) -> None:
    """Apache's trap H18."""
    after(patch, SyncStateSet, "_count", lambda rule: setattr(rule, "_quorum", rule.quorum._replace(size=min(2, rule.quorum.size))))


@bug("P-EL-7", stories=(ADDED,))
def an_unanswered_proposal_is_forgotten(patch: Patch) -> None:
    pin(patch, SyncStateSet, "_unsettled", frozenset())


@bug("P-EL-7", stories=(ADDED,))
def a_slave_joins_before_it_has_caught_up(patch: Patch) -> None:
    proposal = SyncStateSet._proposal

    def all_connected(self: SyncStateSet, lagging: set[int], _ready: set[int]) -> frozenset[int] | None:
        return proposal(self, lagging, set(self.replicas.identified) - self.members)

    patch.setattr(SyncStateSet, "_proposal", all_connected)


@bug("P-EL-10", stories=(EMPTY_EPOCH,))
def slaves_never_join_the_set(patch: Patch) -> None:
    patch.setattr(SyncStateSet, "propose", lambda self: None)


# --- the controller


@bug("P-EL-4", "P-EL-8", stories=("a_lagging_slave_outlives_the_others/controller",))
def any_broker_may_be_elected(patch: Patch) -> None:
    patch.setattr(Elector, "successor", lambda self: self.best(self.group.members))


@bug("P-EL-8", stories=(EMPTY_EPOCH,))
def two_sets_have_one_epoch(patch: Patch) -> None:
    event = Rules._event
    patch.setattr(Rules, "_event", lambda self, group: event(self, replace(group, set_epoch=min(group.set_epoch, 3))))


@bug("P-EL-8", stories=(EMPTY_EPOCH,))
def the_winner_is_alone_in_its_set(patch: Patch) -> None:
    """As under Apache's controller."""
    patch.setattr(Elector, "keeps_set", lambda self, id: False)


@bug("P-EL-10", stories=(EMPTY_EPOCH,))
def a_dead_master_stays(patch: Patch) -> None:
    patch.setattr(Elector, "dead", lambda self, id: False)
    patch.setattr(Elector, "next_check", lambda self: float("inf"))
