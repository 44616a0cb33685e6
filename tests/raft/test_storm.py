"""Random runs of `Raft`, and the seeded bugs that the tests of this folder must catch."""

from __future__ import annotations

from collections import Counter

import pytest

from raft import test_core
from raft.seeded_bugs import BUGS
from raft.storm import Storm, Violation

pytestmark = pytest.mark.slow

STORMS = {
    "a vote for a shorter log": (1, "committed entries stay"),
    "an old answer counts as a vote": (0, "one leader per term"),
    "half of the members are a majority": (2, "one leader per term"),
    "a wiped member has no floor": (3, "committed entries stay"),
    "a wiped member asks only one other": (7, "committed entries stay"),
    "two votes in one term": (227, "one leader per term"),
    "entries are appended to any log": (8, "log matching"),
    "a late message truncates": (44, "committed entries stay"),
    "a truncation is not saved": (3, "log matching"),
    "an old snapshot is installed": (0, "equal state machines"),
    "two changes of the members at once": (52, "committed entries stay"),
}
"""A seed that reaches the bug, and the property that fails. After a change of the timing, search for a new seed."""
SITUATIONS = {
    "a vote is not saved": test_core.test_a_member_votes_once_in_a_term_also_after_a_restart,
    "an old leader is followed": test_core.test_a_wiped_member_takes_no_entries_from_a_leader_that_it_may_have_voted_out,
    "a wiped member forgets the term": test_core.test_a_wiped_member_takes_no_entries_from_a_leader_that_it_may_have_voted_out,
    "an earlier term is committed by count": test_core.test_a_majority_commits_an_earlier_term_only_with_an_entry_of_the_leaders_term,
    "a follower commits its own tail": test_core.test_a_follower_commits_only_entries_that_it_has_compared,
}
"""Bugs that 250 random runs did not reach."""


def test_raft_is_safe_and_recovers(seed, profile):
    seen: Counter[str] = Counter()
    for number in range(2000 if profile == "long" else 40):
        seen += Storm(seed + number).run()
    assert set(seen) == {"wipe", "restore", "transfer", "truncation", "members changed"}


@pytest.mark.parametrize("bug", BUGS)
def test_a_seeded_bug_is_caught(bug, monkeypatch):
    if bug in STORMS:
        seed, broken = STORMS[bug]
        Storm(seed).run()
        BUGS[bug].plant(monkeypatch)
        with pytest.raises(Violation, match=broken):
            Storm(seed).run()
    else:
        BUGS[bug].plant(monkeypatch)
        with pytest.raises(AssertionError):
            SITUATIONS[bug]()
