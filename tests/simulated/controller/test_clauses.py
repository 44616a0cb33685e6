"""The clauses about the controller hold under random requests, and catch their seeded bugs."""

from __future__ import annotations

import pytest

from simulated.controller.random_requests import histories, play
from support.seeded import load_bugs
from trmq_specs import CONTROLLER
from trmq_specs.clause import Verdict, checks

BUGS = load_bugs("simulated.controller")


@checks(*CONTROLLER)
def test_every_clause_holds_and_has_something_to_say(seed: int, profile: str) -> None:
    verdict = Verdict()
    for history in [*histories("pinned", False), *map(play, range(seed, seed + (1000 if profile == "long" else 5)))]:
        assert verdict.judge(history, CONTROLLER).violations[:1] == []
    print(dict(verdict.witnesses))
    assert set(verdict.witnesses) == set(CONTROLLER)


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test above is the baseline."""
    bug = BUGS[name]
    bug.plant(monkeypatch)
    assert any(Verdict().judge(history, bug.clauses).violations for history in histories("pinned", True))
