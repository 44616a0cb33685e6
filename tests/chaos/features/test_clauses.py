"""The clauses of each feature hold in every deployment under random faults, and each seeded bug is caught by the clauses that list it."""

from __future__ import annotations

import pytest

from chaos.features.every import BUGS, SCENARIOS, WRITTEN
from trmq_lab.features.plan import draw
from trmq_lab.features.play import Feature, Run, play
from trmq_lab.features.search import FeatureStory, features, judge
from trmq_specs import FEATURE_PAGES, FEATURES, elections
from trmq_specs.clause import FEATURE_MODES, Verdict, checks

pytestmark = pytest.mark.slow


def test_every_page_of_a_feature_has_a_story() -> None:
    assert {feature.page for feature in features().values() if feature.page} == set(FEATURE_PAGES)


@checks(*FEATURES)
@pytest.mark.parametrize("name", features())
def test_random_faults_break_no_clause(name: str, profile: str, seed: int) -> None:
    tally = FeatureStory(name).search(range(seed, seed + 150) if profile == "long" else range(len(FEATURE_MODES)))
    assert tally.violations == []
    assert set(+tally.witnesses) == set(features()[name].clauses)


@checks("P-TXN-5", "P-TXN-6", "P-TXN-7", "P-TMR-6")
@pytest.mark.parametrize("name", WRITTEN)
def test_a_written_story_breaks_no_clause_and_exercises_those_of_its_bugs(name: str) -> None:
    verdict = Verdict()
    for history in WRITTEN[name]("pinned", False):
        verdict.judge(history, FEATURES)
    assert not verdict.violations
    assert {id for bug in BUGS.values() if name in bug.stories for id in bug.clauses} <= set(+verdict.witnesses)


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught_by_every_clause_that_lists_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests above are the baseline."""
    bug, verdict = BUGS[name], Verdict()
    bug.plant(monkeypatch)
    histories = SCENARIOS[bug.stories[0]](None, True)
    assert any(set(verdict.judge(history, bug.clauses).broken()) == set(bug.clauses) for history in histories)


def test_an_operator_promotes_the_slave_of_a_pair() -> None:
    async def story(run: Run) -> None:
        await run.strike()

    plan = next(plan for plan in map(draw, range(1, 400, 4)) if plan.mode == "sync-pair" and "transfer" in plan.kinds)
    tally = judge(play(Feature(story, elections), plan), ())
    assert tally.violations == []
    assert tally.sometimes["a slave was promoted"]
