"""Seeded bugs for the clauses about elections that only L2 can judge."""

from __future__ import annotations

from support.patching import after, rewrite
from support.seeded import Patch, bug
from trmq.raft.ballot import Ballot
from trmq.replica import epoch_session, epochs
from trmq.replica.commit import Majority
from trmq.replica.epoch_session import EpochSession
from trmq.replica.epochs import EpochList
from trmq.replica.standing.voter import Voter
from trmq.replica.sync_state_set import SyncStateSet

SEARCH = ("failover/search",)
TRUNCATION_DRILLS = ("failover/truncation_drills",)
COMMIT_DRILLS = ("failover/commit_drills",)


@bug("P-EL-13", stories=SEARCH)
def a_slave_truncates_a_whole_epoch(patch: Patch) -> None:
    rewrite(patch, EpochList, "ends", "min(end, log_end)", "epoch.start if end < log_end else log_end")


@bug("P-EL-14", stories=SEARCH)
def a_silent_slave_stays_in_the_set(patch: Patch) -> None:
    rewrite(patch, SyncStateSet, "_proposal", "if self.members & lagging:", "if False:")


@bug("P-EL-14", stories=SEARCH)
def a_master_without_slaves_stays(patch: Patch) -> None:
    rewrite(patch, Voter, "_check_own_service", "has_resigned or quorum_timed_out", "has_resigned")


@bug("P-EL-15", stories=SEARCH)
def a_master_ignores_its_majority(patch: Patch) -> None:
    rewrite(patch, Voter, "_check_own_service", "rule.has_majority or is_busy", "is_busy")


@bug("P-EL-16", stories=SEARCH)
def a_lone_master_answers_send_ok(patch: Patch) -> None:
    rewrite(patch, SyncStateSet, "_advance", " and len(self.members) >= self._copies", "")


@bug("P-EL-17", stories=SEARCH)
def a_new_master_commits_what_it_has_inherited(patch: Patch) -> None:
    rewrite(patch, Majority, "_advance", "end > self.start", "end >= self.start")


@bug("P-EL-17", stories=SEARCH)
def a_master_counts_its_unflushed_copy(patch: Patch) -> None:
    rewrite(patch, Majority, "_advance", "min(self._own_end(), self.replicas.held(self._quorum))", "self.replicas.held(self._quorum)")


@bug("P-EL-17", stories=SEARCH)
def a_deposed_master_goes_on_committing(patch: Patch) -> None:
    rewrite(patch, Voter, "fence", "if has_newer_term or is_deposed:", "if election.leader and (has_newer_term or is_deposed):")


@bug("P-EL-18", stories=SEARCH)
def a_candidate_waits_for_all_votes(patch: Patch) -> None:
    rewrite(patch, Ballot, "_needs_all_votes", "not any(rebooted) or has_majority_without_rebooted or ", "")


@bug("P-EL-19", stories=TRUNCATION_DRILLS)
def a_changed_epoch_file_is_believed(patch: Patch) -> None:
    patch.setattr(epochs, "_checksum", lambda lines: 0)


@bug("P-EL-20", stories=TRUNCATION_DRILLS)
def the_shorter_log_counts_as_shared(patch: Patch) -> None:
    patch.setattr(epoch_session, "consistent_point", lambda mine, my_end, theirs, their_end: min(my_end, their_end))


@bug("P-EL-21", stories=TRUNCATION_DRILLS)
def a_slave_acknowledges_to_a_deposed_master(patch: Patch) -> None:
    after(patch, EpochSession, "__init__", lambda self: setattr(self, "_is_current", lambda: True))


@bug("P-EL-22", stories=COMMIT_DRILLS)
def a_master_that_is_cut_off_takes_sends(patch: Patch) -> None:
    patch.setattr(SyncStateSet, "is_cut_off", False)


@bug("P-EL-23", stories=COMMIT_DRILLS)
def a_new_master_waits_for_no_member(patch: Patch) -> None:
    patch.setattr(SyncStateSet, "expect", lambda self, alive: None)


@bug("P-EL-24", stories=COMMIT_DRILLS)
def a_refused_slave_keeps_another_out(patch: Patch) -> None:
    rewrite(patch, SyncStateSet, "_proposal", "if ready and self._additions_refused:", "if False:")
