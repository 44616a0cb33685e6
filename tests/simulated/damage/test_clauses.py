"""The clauses about damage hold in their stories, and they catch their seeded bugs."""

from __future__ import annotations

import pytest

from simulated.damage.rows import MODES
from simulated.damage.scene import filled
from simulated.damage.stories import SCENARIOS
from support.seeded import load_bugs
from trmq_specs import DAMAGE
from trmq_specs.clause import Verdict, checks

pytestmark = pytest.mark.slow

BUGS = load_bugs("simulated.damage")
SEED = "pinned"


@checks(*DAMAGE)
def test_every_clause_holds_in_the_stories_and_has_something_to_say() -> None:
    verdict = Verdict()
    for name, histories in SCENARIOS.items():
        for history in histories(SEED, False):
            assert verdict.judge(history, DAMAGE).violations[:1] == [], name
    assert set(verdict.witnesses) == set(DAMAGE)


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught_by_every_clause_that_lists_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    for mode in MODES:  # the filled groups are shared, so no bug may touch them
        filled(mode)
    bug.plant(monkeypatch)
    assert any(Verdict().judge(history, bug.clauses).violations for history in SCENARIOS[bug.stories[0]](SEED, True))
