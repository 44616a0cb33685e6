"""Power cuts at random points under load: every promised message must arrive."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from chaos.bugs.outage_mutants import KNOWN, PinnedBug
from trmq.errors import ConfigError
from trmq_lab import coverage_goals
from trmq_lab.campaign import NEVER, VIOLATED, Tally, search_all
from trmq_lab.cli import sim
from trmq_lab.cluster_sim import play
from trmq_lab.judging import Judged, judge
from trmq_lab.outages import search as outages
from trmq_lab.scenario import BUSY_VERBS, parse
from trmq_lab.testbed.nodes import root
from trmq_specs import CLUSTER
from trmq_specs.clause import checks

CI_CUTS, LONG_CUTS = 24, 2000
OUTAGES = outages.Outages()
KEPT = {path.stem: path for path in sorted((Path(__file__).parent / "busy_scenarios").glob("*.txt"))}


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


def play_kept(name: str) -> Judged:
    return judge(parse(KEPT[name].read_text(encoding="utf-8"), name), play)


@pytest.mark.slow
@checks("P-ALO-1", "P-ALO-3")
@pytest.mark.parametrize("name", KEPT)
def test_a_run_that_once_went_wrong(name: str) -> None:
    judged = play_kept(name)
    assert judged.violations() == []
    assert judged.verdict.witnesses["P-ALO-3"]


@pytest.mark.slow
@pytest.mark.parametrize("known", KNOWN, ids=lambda known: known.bug.__name__)
def test_a_seeded_bug_is_found(known: PinnedBug, monkeypatch: pytest.MonkeyPatch) -> None:
    """The test above is the baseline."""
    known.bug(monkeypatch)
    judged = play_kept(known.scenario)
    assert known.broken in (judged.broken() if judged.error is None else root(judged.error).args)


@pytest.mark.slow
def test_a_seed_is_one_run() -> None:
    assert play(outages.draw(1)).fingerprint == play(outages.draw(1)).fingerprint


def test_what_is_drawn_can_be_saved_and_has_every_verb() -> None:
    drawn = [outages.draw(seed) for seed in range(60)]
    assert [parse(scenario.render()) for scenario in drawn] == drawn
    assert {step.verb for scenario in drawn for step in scenario.steps} >= set(BUSY_VERBS)


@pytest.mark.parametrize(
    "lines", ["0 delete", "0 kill master", "setup old-log", "setup idle", "setup busy\n0 kill slave", "setup busy\n0 short a0 luck 1"]
)
def test_a_line_that_does_not_fit_the_setup_is_refused(lines: str) -> None:
    with pytest.raises(ConfigError):
        parse(f"trmq-scenario 1\nmode single\nflush sync\nseed 1\n{lines}")


def test_the_event_simulator_refuses_a_busy_scenario() -> None:
    with pytest.raises(ConfigError):
        sim(scenario=str(KEPT["a-clock-is-ahead-for-a-while"]), level="cores")


def test_a_search_says_what_broke_and_what_never_came_about(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    broken = {"seed": 1007, "clause": "P-ALO-3", "witness": "m", "plan": "outages seed 1007"}

    def found(self: object, seeds: range) -> Tally:
        return Tally(1, hits=Counter(power=outages.cuts_of(seeds[0])), violations=[broken] if 1007 in seeds else [])

    monkeypatch.setattr(outages.Outages, "search", found)
    assert outages.main(["--jobs", "1", "--first", "1007", "--cuts", "1"]) == VIOLATED
    assert outages.main(["--jobs", "1", "--cuts", "1"]) == 0
    assert outages.main(["--jobs", "1", "--cuts", str(coverage_goals.ENOUGH_CUTS)]) == NEVER
    assert f"coverage goals missed: {coverage_goals.OUTAGES[0]}" in capsys.readouterr().out
