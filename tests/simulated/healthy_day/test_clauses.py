"""Days without a fault break no clause of their page, and those clauses catch their seeded bugs."""

from __future__ import annotations

import pytest

from simulated.healthy_day.stories import SCENARIOS, SEEDS
from support.seeded import load_bugs
from trmq_lab.campaign import search_all
from trmq_lab.healthy_day.search import HealthyDay
from trmq_specs import HEALTHY_DAY
from trmq_specs.clause import Verdict, checks

pytestmark = pytest.mark.slow

BUGS = load_bugs("simulated.healthy_day")
STEPS = {"restart a client", "seek", "check point", "reset", "restart a broker", "restart the proxy", "hand over"}


@checks(*HEALTHY_DAY)
def test_without_a_fault_no_consumer_is_moved_held_or_given_a_message_again(profile, seed):
    tally = search_all(HealthyDay(), range(seed, seed + 300), 2) if profile == "long" else HealthyDay().search(SEEDS)
    assert tally.violations == []
    assert set(+tally.witnesses) == set(HEALTHY_DAY)
    assert set(tally.sometimes) >= STEPS


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught_by_every_clause_that_lists_it(name, monkeypatch):
    """The test above is the baseline."""
    bug, verdict = BUGS[name], Verdict()
    bug.plant(monkeypatch)
    histories = SCENARIOS[bug.stories[0]](None, True)
    assert any(set(verdict.judge(history, bug.clauses).broken()) == set(bug.clauses) for history in histories)
