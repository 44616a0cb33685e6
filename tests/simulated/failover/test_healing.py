"""The clauses about healing hold in their stories and in random runs, and they catch their seeded bugs."""

from __future__ import annotations

import pytest

from simulated.failover import mutants
from simulated.failover.healing_stories import SCENARIOS
from support.seeded import load_bugs
from trmq_specs import HEALING
from trmq_specs.clause import Verdict, checks

pytestmark = pytest.mark.slow

BUGS = load_bugs("simulated.failover.healing_bugs")
SEED = "pinned"


def is_caught(story: str, clauses: tuple[str, ...]) -> bool:
    verdict = Verdict()
    return any(set(verdict.judge(history, clauses).broken()) == set(clauses) for history in SCENARIOS[story](SEED, True))


@checks(*HEALING)
def test_every_clause_holds_in_the_stories_and_has_something_to_say() -> None:
    verdict = Verdict()
    for name, histories in SCENARIOS.items():
        for history in histories(SEED, False):
            assert verdict.judge(history, HEALING).violations[:1] == [], name
    assert set(verdict.witnesses) == set(HEALING)


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught_by_every_clause_that_lists_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    BUGS[name].plant(monkeypatch)
    assert is_caught(BUGS[name].stories[0], BUGS[name].clauses)


def test_the_random_search_finds_a_new_master_without_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    mutants.a_new_master_has_no_locks(monkeypatch)
    assert is_caught("random_failovers", ("P-LCK-4",))
