"""Seeded bugs for the clauses about elections that only L2 can judge."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.raft.ballot import Ballot
from trmq.replica.commit import Majority
from trmq.replica.epochs import EpochList
from trmq.replica.standing.voter import Voter
from trmq.replica.sync_state_set import SyncStateSet

SEARCH = ("failover/search",)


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
