"""Seeded bugs of automatic failover. Each removes one protection, and names the clauses and the story that notice it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.store_faults.mutants import Mutant, Seed
from trmq.broker import state
from trmq.broker.cluster import assignment, join_protocol
from trmq.broker.cluster.assignment import Failover
from trmq.broker.cluster.replica_state import ReplicaState
from trmq.broker.failover.master import ElectedMaster
from trmq.broker.failover.slave import ElectedJoining
from trmq.broker.failover.vote import GroupVote
from trmq.broker.handlers.consume import offset
from trmq.broker.roles import change_reader
from trmq.broker.roles.change_reader import ChangeReader
from trmq.broker.table_log.change_writer import ChangeWriter
from trmq.broker.table_log.lock_journal import LockJournal
from trmq.broker.tables.lost_tail import LostTail
from trmq.controller.decide import Rules
from trmq.controller.elect import Elector
from trmq.raft.election import Election
from trmq.raft.messages import Position, Vote
from trmq.raft.vote_file import VoteFile
from trmq.replica.commit import Majority
from trmq.replica.epoch_session import EpochSession
from trmq.replica.epoch_transfer import EpochMasterEnd
from trmq.replica.epochs import Epoch, EpochList
from trmq.replica.quorum import EVERYTHING, Quorum
from trmq.replica.slave_session import CannotFollow
from trmq.replica.sync_state_set import SyncStateSet
from trmq.replica.write_policy import ElectedPolicy
from trmq.wire.command import Command, encode_response

Patch = pytest.MonkeyPatch
MUTANTS: dict[str, Mutant] = {}
CUT_OFF, ONE_SLAVE = "the_master_is_cut_off/controller", "a_record_reaches_one_of_two_slaves/controller"
EMPTY_EPOCH, ADDED = "the_master_dies_in_an_empty_epoch/controller", "the_master_misses_that_a_slave_was_added/controller"
CHANGED = "the_tables_change_before_a_failover/vote"
LOCKED = "two_members_want_the_queues_across_a_failover/vote"
BLACKOUT = "the_power_fails_at_an_election/vote"


def mutant(*kills: str, story: str) -> Callable[[Seed], Seed]:
    def register(seed: Seed) -> Seed:
        MUTANTS[seed.__name__] = Mutant(seed.__name__, kills, (story,), seed)
        return seed

    return register


def pin(patch: Patch, owner: type, name: str, value: object) -> None:
    """Give an attribute of all instances this value, whatever the code assigns."""
    patch.setattr(owner, name, property(lambda self: value, lambda self, new: None), raising=False)


def after(patch: Patch, owner: type, name: str, change: Callable[[Any], object]) -> None:
    """Change the instance after each call of a method that returns nothing."""
    original = getattr(owner, name)

    def changed(self: Any, *args: Any) -> None:
        original(self, *args)
        change(self)

    patch.setattr(owner, name, changed)


async def nothing(*_: object) -> None: ...


# --- epochs


@mutant("P-EL-2", story=EMPTY_EPOCH)
def an_equal_start_is_dropped(patch: Patch) -> None:
    """Apache's trap H15."""
    append = EpochList.append

    def unless_equal(self: EpochList, epoch: Epoch) -> None:
        if not self.entries or self.entries[-1].start != epoch.start:
            append(self, epoch)

    patch.setattr(EpochList, "append", unless_equal)
    patch.setattr(EpochList, "truncate_suffix", lambda self, end: None)


@mutant("P-EL-2", story="the_only_member_restarts/controller")
def a_returning_master_opens_no_epoch(patch: Patch) -> None:
    open_epoch = Failover.open_epoch

    async def unless_it_was_the_master(self: Failover, number: int) -> int:
        return await open_epoch(self, self.epochs.last_number if self.spent_epoch else number)

    patch.setattr(Failover, "open_epoch", unless_it_was_the_master)


@mutant("P-EL-2", story=EMPTY_EPOCH)
def epochs_are_not_saved(patch: Patch) -> None:
    patch.setattr(assignment, "replace_file", nothing)


@mutant("P-EL-2", story=EMPTY_EPOCH)
def slaves_copy_no_epochs(patch: Patch) -> None:
    patch.setattr(Failover, "adopt", nothing)


@mutant("P-EL-3", story=CUT_OFF)
def a_diverged_tail_stays(patch: Patch) -> None:
    patch.setattr(join_protocol, "may_follow", lambda log, join: "follow")
    patch.setattr(assignment, "common_end", lambda *_: None)
    patch.setattr(ElectedJoining, "_common_end", nothing)


@mutant("P-EL-10", story=CUT_OFF)
def a_former_master_waits_for_the_operator(patch: Patch) -> None:
    def refuse(self: ElectedJoining, truncation: object) -> None:
        raise CannotFollow("diverged")

    patch.setattr(ElectedJoining, "_truncate", refuse)


@mutant("P-EL-1", "P-EL-4", story="the_master_restarts_without_its_last_records/controller")
def a_master_resumes_its_epoch(patch: Patch) -> None:
    led_by = Elector.led_by
    pin(patch, Failover, "spent_epoch", 0)
    patch.setattr(Elector, "led_by", lambda self, master: self.group if self.group.master_epoch else led_by(self, master))


# --- commit


@mutant("P-EL-4", "P-EL-11", story="the_master_dies_with_an_unconfirmed_record/controller")
def a_timeout_is_a_success(patch: Patch) -> None:
    """Apache's controller mode answers FLUSH_SLAVE_TIMEOUT."""
    patch.setattr(state, "committed_frames", lambda rule, batch, flushed, held: batch.frames(flushed, held))


@mutant("P-EL-5", story="the_master_is_cut_off/vote")
def masters_show_uncommitted_records(patch: Patch) -> None:
    patch.setattr(ElectedPolicy, "confirm_limit", lambda self: None)
    pin(patch, ReplicaState, "may_serve_reads", True)


@mutant("P-EL-5", story=ONE_SLAVE)
def slaves_show_uncommitted_records(patch: Patch) -> None:
    pin(patch, EpochSession, "committed", EVERYTHING)
    pin(patch, EpochSession, "master_committed", EVERYTHING)


@mutant("P-EL-5", story=ONE_SLAVE)
def the_confirm_offset_is_the_end_of_the_log(patch: Patch) -> None:
    patch.setattr(EpochMasterEnd, "_committed", property(lambda self: lambda: self.next_offset, lambda self, new: None))


@mutant("P-EL-5", story=ONE_SLAVE)
def recovered_records_count_as_committed(patch: Patch) -> None:
    pin(patch, ReplicaState, "may_serve_reads", True)


@mutant("P-EL-5", story="an_old_record_reaches_a_majority/vote")
def old_records_are_committed_by_count(patch: Patch) -> None:
    """Apache's trap H30."""
    pin(patch, Majority, "start", -1)
    patch.setattr(ElectedMaster, "run", nothing)


@mutant("P-EL-6", story="the_master_is_cut_off/vote")
def half_is_a_majority(patch: Patch) -> None:
    after(patch, Majority, "__init__", lambda rule: setattr(rule, "_quorum", rule.quorum._replace(size=rule.quorum.size - 1)))


@mutant("P-EL-6", story=BLACKOUT)
def slaves_report_before_the_flush(patch: Patch) -> None:
    """Apache's trap H28."""
    pin(patch, EpochSession, "sync_flush", False)


# --- tables


@mutant("P-EL-12", story=CHANGED)
def a_new_master_applies_no_changes(patch: Patch) -> None:
    patch.setattr(ChangeReader, "apply", nothing)


@mutant("P-EL-12", story=CHANGED)
def a_start_skips_the_changes_in_its_log(patch: Patch) -> None:
    patch.setattr(change_reader, "_load", lambda disk: None)


@mutant("P-EL-12", story=CHANGED)
def changes_are_answered_before_their_commit(patch: Patch) -> None:
    patch.setattr(ChangeWriter, "commit_all", lambda self, probe=False: self.write())


@mutant("P-EL-12", story=CHANGED)
def offsets_are_answered_before_their_commit(patch: Patch) -> None:
    patch.setattr(ChangeWriter, "answer_commit", lambda self, command, answer, key, queue_id: answer)


@mutant("P-EL-12", story=CHANGED)
def slaves_confirm_offsets(patch: Patch) -> None:
    confirmed = offset._confirmed

    def anywhere(broker: state.BrokerState, command: Command, *rest: Any) -> object:
        return encode_response(command, 0) if broker.is_slave else confirmed(broker, command, *rest)

    patch.setattr(offset, "_confirmed", anywhere)


# --- locks


@mutant("P-LCK-4", story=LOCKED)
def a_new_master_has_no_locks(patch: Patch) -> None:
    patch.setattr(LockJournal, "_take_over", nothing)


@mutant("P-LCK-4", story=LOCKED)
def locks_are_granted_before_their_commit(patch: Patch) -> None:
    patch.setattr(LockJournal, "granted", lambda self, *lock: self._write_all(*lock, released=False))


# --- votes


@mutant("P-EL-1", story=BLACKOUT)
def votes_are_not_saved(patch: Patch) -> None:
    """Apache's trap H26."""
    patch.setattr(VoteFile, "save", nothing)


@mutant("P-EL-4", story="a_lagging_slave_outlives_the_others/vote")
def votes_ignore_the_log(patch: Patch) -> None:
    pin(patch, Election, "position", Position(0, 0))


@mutant("P-EL-4", story="the_power_fails_while_a_wiped_voter_catches_up/vote")
def the_floor_ends_before_the_flush(patch: Patch) -> None:
    patch.setattr(GroupVote, "_flush_for", nothing)


@mutant("P-EL-4", story="the_second_copy_is_wiped/vote")
def a_wiped_voter_votes_at_once(patch: Patch) -> None:
    load = VoteFile.load
    patch.setattr(VoteFile, "load", lambda self: load(self) or Vote(0, None, None))
    patch.setattr(Election, "forget", lambda self, now: None)


@mutant("P-EL-4", story="the_second_copy_is_damaged/vote")
def a_voter_ignores_its_lost_tail(patch: Patch) -> None:
    patch.setattr(Election, "lost", lambda self, floor, now: None)


# --- the SyncStateSet


@mutant("P-EL-4", story="the_second_copy_is_damaged/controller")
def a_lost_tail_is_not_saved(patch: Patch) -> None:
    patch.setattr(LostTail, "save", nothing)


def _wait_only_for(patch: Patch, chosen: Callable[[SyncStateSet, int], bool]) -> None:
    def only_these(rule: SyncStateSet) -> None:
        slaves = frozenset(slave for slave in rule.quorum.among or () if chosen(rule, slave))
        rule._quorum = Quorum(1 + len(slaves), slaves)

    after(patch, SyncStateSet, "_count", only_these)


@mutant("P-EL-7", story=CUT_OFF)
def the_set_shrinks_before_the_controller_agrees(patch: Patch) -> None:
    """Apache's trap H17."""
    _wait_only_for(patch, lambda rule, slave: slave in rule.replicas.identified)


@mutant("P-EL-9", story=CUT_OFF)
def an_isolated_master_goes_on_alone(patch: Patch) -> None:
    """Apache's trap H20."""
    _wait_only_for(patch, lambda rule, slave: not rule._lags(slave, rule._clock()))
    patch.setattr(SyncStateSet, "expect", lambda self, alive: None)
    patch.setattr(SyncStateSet, "_refusal", lambda self: None)


@mutant("P-EL-7", story=ONE_SLAVE)
def one_slave_is_enough(patch: Patch) -> None:
    """Apache's trap H18."""
    after(patch, SyncStateSet, "_count", lambda rule: setattr(rule, "_quorum", rule.quorum._replace(size=min(2, rule.quorum.size))))


@mutant("P-EL-7", story=ADDED)
def an_unanswered_proposal_is_forgotten(patch: Patch) -> None:
    pin(patch, SyncStateSet, "_unsettled", frozenset())


@mutant("P-EL-7", story=ADDED)
def a_slave_joins_before_it_has_caught_up(patch: Patch) -> None:
    proposal = SyncStateSet._proposal

    def all_connected(self: SyncStateSet, lagging: set[int], _ready: set[int]) -> frozenset[int] | None:
        return proposal(self, lagging, set(self.replicas.identified) - self.members)

    patch.setattr(SyncStateSet, "_proposal", all_connected)


@mutant("P-EL-10", story=EMPTY_EPOCH)
def slaves_never_join_the_set(patch: Patch) -> None:
    patch.setattr(SyncStateSet, "propose", lambda self: None)


# --- the controller


@mutant("P-EL-4", "P-EL-8", story="a_lagging_slave_outlives_the_others/controller")
def any_broker_may_be_elected(patch: Patch) -> None:
    patch.setattr(Elector, "successor", lambda self: self.best(self.group.members))


@mutant("P-EL-8", story=EMPTY_EPOCH)
def two_sets_have_one_epoch(patch: Patch) -> None:
    event = Rules._event
    patch.setattr(Rules, "_event", lambda self, group: event(self, replace(group, set_epoch=min(group.set_epoch, 3))))


@mutant("P-EL-8", story=EMPTY_EPOCH)
def the_winner_is_alone_in_its_set(patch: Patch) -> None:
    """As under Apache's controller."""
    patch.setattr(Elector, "keeps_set", lambda self, id: False)


@mutant("P-EL-10", story=EMPTY_EPOCH)
def a_dead_master_stays(patch: Patch) -> None:
    patch.setattr(Elector, "dead", lambda self, id: False)
    patch.setattr(Elector, "next_check", lambda self: float("inf"))
