"""The clauses about Raft hold in random runs, and the tests of this folder catch the seeded bugs."""

from __future__ import annotations

from collections import Counter

import pytest

from simulated.raft import test_core
from simulated.raft.seeded_bugs import BUGS, MUTANTS, SCENARIOS
from simulated.raft.storm import Storm
from trmq_specs import RAFT
from trmq_specs.clause import Verdict, checks

pytestmark = pytest.mark.slow

SITUATIONS = {
    "a_vote_is_not_saved": test_core.test_a_member_votes_once_in_a_term_also_after_a_restart,
    "an_old_leader_is_followed": test_core.test_a_wiped_member_takes_no_entries_from_a_leader_that_it_may_have_voted_out,
    "a_wiped_member_forgets_the_term": test_core.test_a_wiped_member_takes_no_entries_from_a_leader_that_it_may_have_voted_out,
    "an_earlier_term_is_committed_by_count": test_core.test_a_majority_commits_an_earlier_term_only_with_an_entry_of_the_leaders_term,
    "a_follower_commits_its_own_tail": test_core.test_a_follower_commits_only_entries_that_it_has_compared,
}
"""Bugs that did no harm in 250 random runs."""


@checks(*RAFT)
def test_raft_is_safe_and_recovers(seed, profile):
    seen, verdict = Counter[str](), Verdict()
    for number in range(2000 if profile == "long" else 40):
        storm = Storm(seed + number) if number % 4 else Storm(seed + number, entries_max=1)
        seen += storm.run()
        assert verdict.judge(storm.history(), RAFT).violations[:1] == []
    print(dict(verdict.witnesses))
    assert set(seen) == {"wipe", "restore", "transfer", "truncation", "members changed"}
    assert set(verdict.witnesses) == set(RAFT)


@pytest.mark.parametrize("bug", BUGS)
def test_a_seeded_bug_is_caught(bug, monkeypatch):
    assert bug in MUTANTS or bug in SITUATIONS
    if mutant := MUTANTS.get(bug):
        histories = SCENARIOS[mutant.scenarios[0]]
        assert Verdict().judge(*histories("", False), RAFT).violations == []
        mutant.seed(monkeypatch)
        assert Verdict().judge(*histories("", True), mutant.kills).broken() == list(mutant.kills)
        monkeypatch.undo()
    if bug in SITUATIONS:
        BUGS[bug].plant(monkeypatch)
        with pytest.raises(AssertionError):
            SITUATIONS[bug]()
