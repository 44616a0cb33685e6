"""Seeded bugs of Raft. Each changes one piece of one method's source. A clause or a test in `test_storm.py` catches it."""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

import pytest

from chaos.store_faults.mutants import Mutant
from simulated.raft.storm import Storm
from trmq.raft.core import Raft
from trmq.raft.election import Election
from trmq_specs.clause import REGISTRY
from trmq_specs.history import History


class Bug(NamedTuple):
    owner: type
    method: str
    right: str
    wrong: str

    def plant(self, patch: pytest.MonkeyPatch) -> None:
        source = textwrap.dedent(inspect.getsource(getattr(self.owner, self.method)))
        assert source.count(self.right) == 1, f"{self.method} has changed: update the seeded bug"
        made: dict = {}
        exec(source.replace(self.right, self.wrong), vars(sys.modules[self.owner.__module__]), made)
        patch.setattr(self.owner, self.method, made[self.method])


BUGS = {
    "two_votes_in_one_term": Bug(Election, "_may_vote", "self._voted_for in (None, request.sender)", "True"),
    "a_vote_is_not_saved": Bug(Election, "ready", "Vote(self.term, self._voted_for,", "Vote(self.term, None,"),
    "a_vote_for_a_shorter_log": Bug(Election, "_on_vote_request", "request.position >= self._best_position()", "True"),
    "an_old_answer_counts_as_a_vote": Bug(Election, "step", "message.granted and message.token == self._token", "message.granted"),
    "half_of_the_members_are_a_majority": Bug(Election, "_count", "< self.majority", "< len(self.members) / 2"),
    "an_old_leader_is_followed": Bug(Election, "see_term", "term == self.term and", ""),
    "a_wiped_member_has_no_floor": Bug(Election, "_best_position", "self._floor is None", "True"),
    "a_wiped_member_forgets_the_term": Bug(Election, "_finish_survey", "answer.term for", "0 for"),
    "a_wiped_member_asks_only_one_other": Bug(Election, "_finish_survey", "if any(", "if self._others and all("),
    "an_earlier_term_is_committed_by_count": Bug(Raft, "_raise_commit", "self.log.term_at(index) == self.election.term", "True"),
    "entries_are_appended_to_any_log": Bug(
        Raft, "_on_append", "self.log.term_at(after) != message.after.last_term", "after > self.log.last"
    ),
    "a_late_message_truncates": Bug(Raft, "_on_append", "!= entry.term), None)", "!= entry.term), len(entries))"),
    "a_follower_commits_its_own_tail": Bug(Raft, "_on_append", "after + len(entries)))", "self.log.last))"),
    "a_truncation_is_not_saved": Bug(Raft, "_changed_after", "min(self._taken, index)", "min(self._taken, self.log.last)"),
    "an_old_snapshot_is_installed": Bug(Raft, "_on_install", "snapshot.index > self.commit", "True"),
    "two_changes_of_the_members_at_once": Bug(Raft, "change_members", "self.change_is_open", "False"),
    "lost_entries_are_not_sent_again": Bug(Raft, "step", "now >= progress.again", "False"),
}
SEEDS = {
    "two_votes_in_one_term": 227,
    "a_vote_is_not_saved": 0,
    "a_vote_for_a_shorter_log": 1,
    "an_old_answer_counts_as_a_vote": 0,
    "half_of_the_members_are_a_majority": 2,
    "a_wiped_member_has_no_floor": 3,
    "a_wiped_member_asks_only_one_other": 7,
    "entries_are_appended_to_any_log": 8,
    "a_late_message_truncates": 44,
    "a_truncation_is_not_saved": 3,
    "an_old_snapshot_is_installed": 0,
    "two_changes_of_the_members_at_once": 52,
    "lost_entries_are_not_sent_again": 0,
}
"""A storm that reaches the bug. After a change of the timing, search for a new seed."""


def mutants_of(bugs: Mapping[str, Bug], stories: Mapping[str, str]) -> dict[str, Mutant]:
    """The bugs that have a story, each with the clauses that list it."""
    kills = {name: tuple(id for id, clause in REGISTRY.items() if name in clause.mutants) for name in stories}
    return {name: Mutant(name, kills[name], (story,), bugs[name].plant) for name, story in stories.items()}


def _histories(new_storm: Callable[[], Storm], _seed: str, with_bug: bool) -> Iterator[History]:
    """After a violation, a member may fail on a state that Raft rules out."""
    storm = new_storm()
    try:
        storm.run()
    except (AssertionError, IndexError):
        if not with_bug:
            raise
    yield storm.history()


SCENARIOS = {f"storm/{number}": partial(_histories, partial(Storm, number)) for number in SEEDS.values()}
SCENARIOS["storm/single_entries"] = partial(_histories, partial(Storm, 0, entries_max=1))
STORIES = {name: f"storm/{number}" for name, number in SEEDS.items()} | {"an_earlier_term_is_committed_by_count": "storm/single_entries"}
MUTANTS = mutants_of(BUGS, STORIES)
