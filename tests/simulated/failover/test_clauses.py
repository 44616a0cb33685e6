"""The clauses about elections hold in the stories and in some random runs, and each seeded bug is caught by the clauses that list it."""

from __future__ import annotations

import pytest

from chaos import kept
from chaos.bugs.once_mutants import window_is_not_read_from_the_log
from simulated.failover.stories import SCENARIOS, an_answer_is_lost
from support.seeded import load_bugs
from trmq.replica.deferral import Deferral
from trmq_lab.campaign import NEVER, VIOLATED, Tally, search_all
from trmq_lab.coverage_goals import never
from trmq_lab.elections import search
from trmq_lab.elections.story import CLAUSES, election
from trmq_lab.features.play import play
from trmq_lab.features.search import judge
from trmq_lab.testbed.plan import Plan
from trmq_specs import ELECTIONS
from trmq_specs.clause import REGISTRY, Verdict, checks
from trmq_specs.elections import ONLY_AT_L2

pytestmark = pytest.mark.slow

BUGS = load_bugs("simulated.failover.mutants")
SEED = "pinned"
MAY = {"P-EL-R1": "an_answer_is_lost/vote", "P-EL-R2": "the_power_fails_everywhere/controller"}
"""Clause -> the story that reaches it."""
ONE_FOR_EACH_CLAUSE = {REGISTRY[id].mutants[0] for id in ELECTIONS if id not in (*MAY, *ONLY_AT_L2)}
ONLY_HERE = {"the_floor_ends_before_the_flush", "a_voter_ignores_its_lost_tail", "a_lost_tail_is_not_saved"}
"""The event simulator cannot show these."""
IN_CI = ONE_FOR_EACH_CLAUSE | ONLY_HERE
"""These seeded bugs run at every commit. The others run in the long profile and for the kill matrix."""


@checks(*ELECTIONS)
def test_every_clause_holds_in_the_stories_and_has_something_to_say() -> None:
    verdict = Verdict()
    for name, histories in SCENARIOS.items():
        (history,) = histories(SEED, False)
        assert verdict.judge(history, ELECTIONS).violations[:1] == [], name
        for id in [id for id, story in MAY.items() if story == name]:
            assert list(REGISTRY[id].check(history)), f"{id} is not reachable any more"
            assert list(REGISTRY[id].check(kept.load(id)))
    assert set(verdict.witnesses) == set(ELECTIONS) - set(ONLY_AT_L2)


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.long) for name in BUGS])
def test_a_seeded_bug_is_caught_by_every_clause_that_lists_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test above is the baseline."""
    bug, verdict = BUGS[name], Verdict()
    bug.plant(monkeypatch)
    histories = SCENARIOS[bug.stories[0]](SEED, True)
    assert any(set(verdict.judge(history, bug.clauses).broken()) == set(bug.clauses) for history in histories)


@checks(*ELECTIONS)
def test_random_faults_break_no_clause(profile: str, seed: int) -> None:
    """The long profile uses fresh seeds and requires every coverage goal."""
    tally = search_all(search.Elections(), range(seed, seed + 400), 2) if profile == "long" else search.Elections().search((0, 10))
    assert tally.violations == []
    assert tally.witnesses["P-EL-4"]
    assert profile != "long" or not never(search.Elections.level, tally.sometimes)


@pytest.mark.parametrize("controllers", [0, 1])
def test_failovers_break_no_clause_while_the_slaves_defer_dispatch(monkeypatch: pytest.MonkeyPatch, controllers: int) -> None:
    def noting_take(deferral: Deferral) -> int:
        sizes.append(take(deferral))
        return sizes[-1]

    take, sizes = Deferral.take, list[int]()
    monkeypatch.setattr(Deferral, "take", noting_take)
    plan = Plan(1, controllers=controllers, kinds=("kill", "transfer"), faults=3, window=True, busy_slaves=True)
    assert judge(play(election(), plan), CLAUSES).violations == []
    assert any(sizes)


@checks("P-EL-12")
def test_a_slave_may_lower_a_refused_commit_to_where_the_logs_may_differ() -> None:
    """In this run a slave with 60 messages refuses a commit of 48, and hands 44 to its master."""
    assert search.Elections().search((294,)).violations == []


@checks("P-ONCE-1")
def test_a_new_master_without_the_keys_of_its_log_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken() -> list[str]:
        return [found["clause"] for found in judge(play(election(an_answer_is_lost), Plan(1, window=True)), CLAUSES).violations]

    assert broken() == []
    window_is_not_read_from_the_log(monkeypatch)
    assert broken() == ["P-ONCE-1"]


def test_a_seed_is_one_run() -> None:
    plan = Plan(1, brokers=2, controllers=1, kinds=("kill", "isolate"), faults=2)
    assert play(election(), plan).history == play(election(), plan).history


def test_a_search_says_what_broke_and_what_never_came_about(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    broken = {"seed": 1007, "clause": "P-EL-4", "witness": "m", "plan": "elections seed 1007"}
    monkeypatch.setattr(search.Elections, "search", lambda self, seeds: Tally(1, violations=[broken] if 1007 in seeds else []))
    assert search.main(["--jobs", "1", "--first", "1007", "--seeds", "1"]) == VIOLATED
    assert "VIOLATION of P-EL-4 by seed 1007: m\nelections seed 1007" in capsys.readouterr().out
    assert search.main(["--jobs", "1", "--seeds", "1"]) == 0
    assert search.main(["--jobs", "1"]) == NEVER
