"""The clauses about sites hold in their stories, and they catch their seeded bugs."""

from __future__ import annotations

import pytest

from simulated.failover.sites.stories import SCENARIOS
from support.seeded import load_bugs
from trmq_specs import SITES
from trmq_specs.clause import Verdict, checks

pytestmark = pytest.mark.slow

BUGS = load_bugs("simulated.failover.sites.clause_bugs")
SEED = "pinned"


@checks(*SITES)
@pytest.mark.parametrize("story", SCENARIOS)
def test_the_clauses_hold_in_a_story(story: str) -> None:
    (history,) = SCENARIOS[story](SEED, False)
    assert Verdict().judge(history, SITES).violations[:1] == []


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught_by_every_clause_that_lists_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    bug.plant(monkeypatch)
    (history,) = SCENARIOS[bug.stories[0]](SEED, True)
    assert Verdict().judge(history, bug.clauses).broken() == sorted(bug.clauses)
