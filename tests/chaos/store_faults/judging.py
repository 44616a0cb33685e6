"""Shared check of the scenario tests: every clause holds in all scenarios, and every clause is exercised."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from trmq_specs import STORE
from trmq_specs.clause import Verdict
from trmq_specs.history import History

FEWEST = 2
"""The minimum number of cases per clause over all scenarios. A single case may be an accident."""
Scenario = Callable[[str, bool], Iterator[History]]


def holds_and_speaks(scenarios: Iterable[Scenario], seed: str, wanted: Iterable[str], judged: Iterable[str] | None = None) -> None:
    """Judge the histories of `scenarios` by the clauses `judged` (None: all); each of `wanted` must be exercised."""
    verdict = Verdict()
    for scenario in scenarios:
        for history in scenario(seed, False):
            verdict.judge(history, judged)
            assert not verdict.violations, "\n".join(f"{id} {origin}: {witness}" for id, witness, origin in verdict.violations[:5])
    silent = [id for id in wanted if verdict.witnesses[id] < FEWEST]
    assert not silent, f"held only because (nearly) nothing happened: {silent}"
    print({id: verdict.witnesses[id] for id in wanted})


EVERY = [f"P-LOG-{n}" for n in range(1, 9)] + [f"P-REC-{n}" for n in range(1, 10)] + [f"P-CQ-{n}" for n in range(1, 8)]


def judge(histories: Iterable[History], at_least: int) -> Verdict:
    """Every clause of the store on every history; fails with the origin of the first bad one."""
    verdict = Verdict()
    for history in histories:
        verdict.judge(history, STORE)
        assert not verdict.violations, "\n".join(f"{id} {origin}: {witness}" for id, witness, origin in verdict.violations[:5])
    print(f"{verdict.histories} histories, {sum(verdict.witnesses.values())} witnesses")
    assert verdict.histories >= at_least
    return verdict
