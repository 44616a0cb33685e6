"""Seeded bugs of Raft. `stories.py` has their stories. A bug that names only a test needs an order of steps that a search seldom finds."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.raft.ballot import Ballot
from trmq.raft.core import Raft
from trmq.raft.election import Election
from trmq.raft.followers import Followers
from trmq.raft.transfer import Transfer
from trmq.replica.standing.voter import Voter

CORE = "simulated/raft/test_core.py"
SEARCH = ("raft/search",)
ELECTION_DRILLS = ("raft/election_drills",)
VOTER_DRILLS = ("raft/voter_drills",)


@bug("P-RAFT-1", "P-RAFT-9", stories=SEARCH)
def two_votes_in_one_term(patch: Patch) -> None:
    rewrite(patch, Election, "_may_vote", "self._voted_for in (None, request.sender)", "True")


@bug("P-RAFT-2", stories=SEARCH, tests=[f"{CORE}::test_a_member_votes_once_in_a_term_also_after_a_restart"])
def a_vote_is_not_saved(patch: Patch) -> None:
    rewrite(patch, Election, "ready", "Vote(self.term, self._voted_for,", "Vote(self.term, None,")


@bug("P-RAFT-4", stories=SEARCH)
def a_vote_for_a_shorter_log(patch: Patch) -> None:
    rewrite(patch, Election, "_on_vote_request", "request.position >= self._best_position()", "True")


@bug("P-RAFT-1", stories=SEARCH)
def an_old_answer_counts_as_a_vote(patch: Patch) -> None:
    rewrite(patch, Election, "step", "message.granted and message.token == self._ballot.token", "message.granted")


@bug("P-RAFT-1", stories=SEARCH)
def half_of_the_members_are_a_majority(patch: Patch) -> None:
    rewrite(patch, Ballot, "is_won", "< majority", "< len(members) / 2")


@bug(tests=[f"{CORE}::test_a_wiped_member_takes_no_entries_from_a_leader_that_it_may_have_voted_out"])
def an_old_leader_is_followed(patch: Patch) -> None:
    rewrite(patch, Election, "see_term", "term == self.term and", "")


@bug("P-RAFT-4", stories=SEARCH)
def a_wiped_member_has_no_floor(patch: Patch) -> None:
    rewrite(patch, Election, "_best_position", "self._floor is None", "True")


@bug(tests=[f"{CORE}::test_a_wiped_member_takes_no_entries_from_a_leader_that_it_may_have_voted_out"])
def a_wiped_member_forgets_the_term(patch: Patch) -> None:
    rewrite(patch, Election, "_finish_survey", "answer.term for", "0 for")


@bug("P-RAFT-4", stories=SEARCH)
def a_wiped_member_asks_only_one_other(patch: Patch) -> None:
    rewrite(patch, Election, "_finish_survey", "if self._unanswered():", "if self._others and not self._survey.answers:")


@bug("P-RAFT-6", stories=SEARCH, tests=[f"{CORE}::test_a_majority_commits_an_earlier_term_only_with_an_entry_of_the_leaders_term"])
def an_earlier_term_is_committed_by_count(patch: Patch) -> None:
    rewrite(patch, Raft, "_raise_commit", "self.log.term_at(index) == self.election.term", "True")


@bug("P-RAFT-3", stories=SEARCH)
def entries_are_appended_to_any_log(patch: Patch) -> None:
    rewrite(patch, Raft, "_on_append", "self.log.term_at(after) != message.after.last_term", "after > self.log.last")


@bug("P-RAFT-8", stories=SEARCH)
def a_late_message_truncates(patch: Patch) -> None:
    rewrite(patch, Raft, "_on_append", "!= entry.term), None)", "!= entry.term), len(entries))")


@bug(tests=[f"{CORE}::test_a_follower_commits_only_entries_that_it_has_compared"])
def a_follower_commits_its_own_tail(patch: Patch) -> None:
    rewrite(patch, Raft, "_on_append", "after + len(entries)))", "self.log.last))")


@bug("P-RAFT-3", stories=SEARCH)
def a_truncation_is_not_saved(patch: Patch) -> None:
    rewrite(patch, Raft, "_changed_after", "min(self._taken, index)", "min(self._taken, self.log.last)")


@bug("P-RAFT-5", stories=SEARCH)
def an_old_snapshot_is_installed(patch: Patch) -> None:
    rewrite(patch, Raft, "_on_install", "snapshot.index > self.commit", "True")


@bug("P-RAFT-4", stories=SEARCH)
def two_changes_of_the_members_at_once(patch: Patch) -> None:
    rewrite(patch, Raft, "change_members", "self.change_is_open", "False")


@bug("P-RAFT-7", stories=SEARCH)
def lost_entries_are_not_sent_again(patch: Patch) -> None:
    rewrite(patch, Raft, "step", "now >= progress.again", "False")


@bug("P-RAFT-8", stories=SEARCH)
def a_leader_counts_itself_twice(patch: Patch) -> None:
    rewrite(patch, Raft, "_raise_commit", "[self._durable, ", "[self._durable, self._durable, ")


@bug("P-RAFT-10", stories=SEARCH)
def a_leader_confirms_itself(patch: Patch) -> None:
    rewrite(patch, Followers, "confirmed", "[needed]", "[0]")


@bug("P-RAFT-11", stories=SEARCH)
def a_leader_without_a_majority_stays(patch: Patch) -> None:
    patch.setattr(Election, "_has_quorum", lambda self, now: True)


@bug("P-RAFT-12", stories=SEARCH)
def a_campaign_needs_no_pre_vote(patch: Patch) -> None:
    rewrite(patch, Election, "tick", "Role.PRE_CANDIDATE", "Role.CANDIDATE")


@bug("P-RAFT-13", stories=ELECTION_DRILLS)
def a_rebooted_vote_counts_at_once(patch: Patch) -> None:
    rewrite(patch, Ballot, "_needs_all_votes", " + COMPARE_S", "")


@bug("P-RAFT-14", stories=ELECTION_DRILLS)
def a_winner_trusts_any_voter(patch: Patch) -> None:
    rewrite(patch, Election, "_count", "if not intact:", "if False:")


@bug("P-RAFT-15", stories=ELECTION_DRILLS)
def a_survey_overlooks_an_empty_majority(patch: Patch) -> None:
    rewrite(patch, Election, "_finish_survey", "if self.asks_consent:", "if False:")


@bug("P-RAFT-16", stories=ELECTION_DRILLS)
def older_records_do_not_count(patch: Patch) -> None:
    patch.setattr(Election, "_is_better_candidate", lambda self, request, now: False)


@bug("P-RAFT-17", stories=ELECTION_DRILLS)
def a_closed_connection_is_ignored(patch: Patch) -> None:
    rewrite(patch, Election, "peer_lost", "member == self.leader and", "False and")


@bug("P-RAFT-18", stories=ELECTION_DRILLS)
def a_failed_transfer_is_repeated_at_once(patch: Patch) -> None:
    rewrite(patch, Transfer, "may_begin_unasked", " and now >= self._next_at", "")


@bug("P-RAFT-19", stories=ELECTION_DRILLS)
def a_member_that_is_behind_takes_over(patch: Patch) -> None:
    rewrite(patch, Election, "_consider_transfer", "answer.position >= self.position", "True")


@bug("P-RAFT-20", stories=VOTER_DRILLS)
def an_interim_master_serves_reads(patch: Patch) -> None:
    rewrite(patch, Voter, "tick", "now < self._interim_until", "False")


@bug("P-RAFT-21", stories=VOTER_DRILLS)
def a_failed_voter_takes_over_again(patch: Patch) -> None:
    rewrite(patch, Voter, "_decline_transfers", "now + self._decline_s", "now")


@bug("P-RAFT-22", stories=VOTER_DRILLS)
def a_slow_winner_gets_no_more_time(patch: Patch) -> None:
    rewrite(patch, Voter, "_check_own_service", "2 * self._quorum_timeout_s", "self._quorum_timeout_s")


@bug("P-RAFT-23", stories=ELECTION_DRILLS)
def two_transfers_run_at_once(patch: Patch) -> None:
    rewrite(patch, Transfer, "begin", "self.target not in (None, target)", "False")
