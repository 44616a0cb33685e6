"""Power cuts at random points under load: every promised message must arrive."""

from __future__ import annotations

import pytest

from chaos.bugs.outage_mutants import KNOWN, PinnedBug
from trmq_lab import coverage_goals
from trmq_lab.outages import search as outages
from trmq_specs import CLUSTER
from trmq_specs.clause import checks

CI_CUTS, LONG_CUTS = 24, 2000


def nothing_is_missing(first: int, cuts: int, jobs: int) -> outages.OutageTally:
    said: list[str] = []
    tally = outages.search_all(first, cuts, jobs, said.append)
    assert not tally.violations, "\n".join(said)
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
    assert outages.search(PAST[name]).violations == []


@pytest.mark.slow
@pytest.mark.parametrize("known", KNOWN, ids=lambda known: known.bug.__name__)
def test_a_seeded_bug_is_found(known: PinnedBug, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same run passes without the bug."""
    assert outages.search(known.seed).violations == []
    known.bug(monkeypatch)
    assert known.clause in {violation["clause"] for violation in outages.search(known.seed).violations}


@pytest.mark.slow
def test_a_seed_is_one_run() -> None:
    one, again = (outages.play(outages.draw(3)).history for _ in range(2))
    assert [repr(event) for event in one.events] == [repr(event) for event in again.events]


def test_a_search_says_what_broke_and_what_never_came_about(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    broken = {"seed": 7, "clause": "P-ALO-3", "witness": "m", "plan": "outages seed 7"}

    def found(first: int, cuts: int, jobs: int, say: object) -> outages.OutageTally:
        return outages.OutageTally(1, cuts, violations=[broken] if first else [])

    monkeypatch.setattr(outages, "search_all", found)
    assert outages.main(["--first", "7", "--cuts", "1"]) == outages.VIOLATED
    assert outages.main(["--cuts", "1"]) == 0
    assert outages.main(["--cuts", str(coverage_goals.ENOUGH_CUTS)]) == outages.NEVER
    assert f"coverage goals missed: {coverage_goals.OUTAGES[0]}" in capsys.readouterr().out
