"""Every clause of the cluster holds in every scenario and is exercised; a seeded bug is caught by the clauses that list it."""

from __future__ import annotations

import pytest

from chaos.every import BUGS, SCENARIOS
from chaos.store_faults.judging import holds_and_speaks
from trmq_specs import CLUSTER
from trmq_specs.clause import REGISTRY, Verdict, checks

pytestmark = pytest.mark.slow

SEED = "pinned"


@checks(*CLUSTER)
def test_every_clause_holds_and_had_something_to_say() -> None:
    holds_and_speaks(SCENARIOS.values(), SEED, CLUSTER, judged=CLUSTER)


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_caught_by_every_clause_that_lists_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test above is the baseline: the same scenarios and seed are green without the bug."""
    bug = BUGS[name]
    listed = {id for id, clause in REGISTRY.items() if name in clause.mutants}
    assert listed <= set(bug.clauses), f"{name}: {sorted(listed - set(bug.clauses))} list it, but it says to break {bug.clauses}"
    bug.plant(monkeypatch)
    verdict = Verdict()
    for scenario in bug.stories:
        for history in SCENARIOS[scenario](SEED, True):
            verdict.judge(history, sorted(listed))
            if listed <= set(verdict.broken()):
                print(f"{name}: {verdict.broken()} in {scenario} after {verdict.histories} histories")
                return
    missed = sorted(listed - set(verdict.broken()))
    raise AssertionError(f"{name}: {missed} did not see it in {verdict.histories} histories; broken: {verdict.broken()}")
