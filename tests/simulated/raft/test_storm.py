"""The clauses about Raft hold in random runs, and catch their seeded bugs."""

from __future__ import annotations

from collections import Counter

import pytest

from simulated.raft.stories import BUGS, SCENARIOS
from simulated.raft.storm import Storm
from trmq_specs import RAFT
from trmq_specs.clause import Verdict, checks

pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught(name, monkeypatch):
    bug = BUGS[name]
    histories = SCENARIOS[bug.stories[0]]
    assert Verdict().judge(*histories("", False), RAFT).violations == []
    bug.plant(monkeypatch)
    assert set(Verdict().judge(*histories("", True), bug.clauses).broken()) == set(bug.clauses)
