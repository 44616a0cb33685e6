"""Power cuts at random points under load: every promised message must arrive."""

from __future__ import annotations

from collections import Counter

import pytest

from chaos.bugs.outage_mutants import KNOWN, PinnedBug
from trmq_lab import coverage_goals
from trmq_lab.campaign import NEVER, VIOLATED, Tally, search_all
from trmq_lab.outages import search as outages
from trmq_specs import CLUSTER
from trmq_specs.clause import checks

CI_CUTS, LONG_CUTS = 24, 2000
OUTAGES = outages.Outages()


def nothing_is_missing(first: int, cuts: int, jobs: int) -> Tally:
    tally = search_all(OUTAGES, outages.seeds_with(cuts, first), jobs)
    assert tally.violations == []
    assert tally.witnesses["P-ALO-3"] > 20 * cuts
    return tally


@pytest.mark.slow
@checks(*CLUSTER)
def test_whatever_was_promised_arrives(profile: str, seed: int) -> None:
    """The long profile uses fresh seeds and requires every coverage goal."""
    if profile != "long":
        nothing_is_missing(0, CI_CUTS, 1)
        return
    tally = nothing_is_missing(seed, LONG_CUTS, 2)
    assert not [name for name in coverage_goals.OUTAGES if not tally.sometimes[name]]


PAST = {
    "a message in hand stands below the place where the logs part": 112,
    "a deletion was undone in part": 109,
    "a slave takes a commit of a topic's former life for the end of the next": 1043,
}


@pytest.mark.slow
@checks("P-ALO-1", "P-ALO-3")
@pytest.mark.parametrize("name", PAST)
def test_a_run_that_once_went_wrong(name: str) -> None:
    assert OUTAGES.search([PAST[name]]).violations == []


@pytest.mark.slow
@pytest.mark.parametrize("known", KNOWN, ids=lambda known: known.bug.__name__)
def test_a_seeded_bug_is_found(known: PinnedBug, profile: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same run passes without the bug. The first test of this file has shown that for the low seeds."""
    if profile == "long" or known.seed not in outages.seeds_with(CI_CUTS, 0):
        assert OUTAGES.search([known.seed]).violations == []
    known.bug(monkeypatch)
    assert known.clause in {violation["clause"] for violation in OUTAGES.search([known.seed]).violations}


@pytest.mark.slow
def test_a_seed_is_one_run() -> None:
    one, again = (outages.play(outages.draw(3)).history for _ in range(2))
    assert [repr(event) for event in one.events] == [repr(event) for event in again.events]


def test_a_search_says_what_broke_and_what_never_came_about(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    broken = {"seed": 1007, "clause": "P-ALO-3", "witness": "m", "plan": "outages seed 1007"}

    def found(self: object, seeds: range) -> Tally:
        return Tally(1, hits=Counter(power=outages.draw(seeds[0]).cuts), violations=[broken] if 1007 in seeds else [])

    monkeypatch.setattr(outages.Outages, "search", found)
    assert outages.main(["--jobs", "1", "--first", "1007", "--cuts", "1"]) == VIOLATED
    assert outages.main(["--jobs", "1", "--cuts", "1"]) == 0
    assert outages.main(["--jobs", "1", "--cuts", str(coverage_goals.ENOUGH_CUTS)]) == NEVER
    assert f"coverage goals missed: {coverage_goals.OUTAGES[0]}" in capsys.readouterr().out
