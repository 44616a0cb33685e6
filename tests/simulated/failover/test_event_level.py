"""The event simulator for elections finds the seeded bugs, and finds nothing without them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from simulated.failover.window_bugs import STORE_TWICE
from support.seeded import load_bugs
from trmq_lab.campaign import VIOLATED
from trmq_lab.coverage_goals import ENOUGH, never
from trmq_lab.election_sim import master, search
from trmq_lab.election_sim.play import draw, play
from trmq_lab.election_sim.retries import CLAUSES, limits
from trmq_lab.reports.merge_runs import join
from trmq_specs import ELECTIONS
from trmq_specs.clause import checks

BUGS = load_bugs("simulated.failover.mutants")
EVENTS = search.ElectionEvents()
IN_A_TASK = {
    "a_former_master_waits_for_the_operator",
    "a_voter_ignores_its_lost_tail",
    "a_lost_tail_is_not_saved",
    "the_floor_ends_before_the_flush",
}
"""These bugs are seeded in code that only the whole broker runs, or need a damaged log."""
TABLES = {"P-EL-12", "P-LCK-4"}
"""The simulator has no tables and no locks, so it cannot judge these clauses."""
DRILLS = {"P-EL-14", "P-EL-15", *(f"P-EL-{number}" for number in range(18, 25))}
"""Only the machines of `property/decisions` play the situations of these clauses."""
ALSO_HERE = {
    "a_timeout_is_a_success": (master, "committed_frames", lambda rule, batch, flushed, held: batch.frames(flushed, held)),
    "old_records_are_committed_by_count": (master.MasterRound, "begin_epoch", lambda self: None),
}
"""These bugs change a call that the simulator makes itself."""
RARE = {"old_records_are_committed_by_count": 1263, "a_wiped_voter_votes_at_once": 710, "an_unanswered_proposal_is_forgotten": 351}
RARE["the_window_ignores_a_truncation"] = 5000
"""Seeded bug -> a seed that shows it. If the runs change, the test goes on with the next seeds, and takes longer."""
TRIES = 20_000
WINDOW_BUGS = {name: {"P-ONCE-1"} for name in STORE_TWICE} | {"a_retry_is_answered_at_once": {"P-EL-6", "P-EL-7"}}


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in BUGS if name not in IN_A_TASK and TABLES.isdisjoint(BUGS[name].clauses)])
def test_a_seeded_bug_breaks_a_clause_that_lists_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug, first = BUGS[name], RARE.get(name, 0)
    seeds = (seed for seed in range(first, first + TRIES) if bug.stories[0].endswith(draw(seed).mode))
    with monkeypatch.context() as patch:
        bug.plant(patch)
        if name in ALSO_HERE:
            patch.setattr(*ALSO_HERE[name])
        found = next((one for seed in seeds for one in EVENTS.search([seed]).violations if one["clause"] in bug.clauses), None)
    assert found is not None
    assert EVENTS.search([found["seed"]]).violations == []


@pytest.mark.slow
@pytest.mark.parametrize("name", WINDOW_BUGS)
def test_a_seeded_bug_of_the_window_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clauses, first = WINDOW_BUGS[name], RARE.get(name, 0)
    with monkeypatch.context() as patch:
        load_bugs()[name].plant(patch)
        seeds = filter(limits, range(first, first + TRIES))
        found = next((one for seed in seeds for one in EVENTS.search([seed]).violations if one["clause"] in clauses), None)
    assert found is not None
    assert EVENTS.search([found["seed"]]).violations == []


@pytest.mark.slow
@checks(*ELECTIONS, "P-ONCE-1", "P-ONCE-2")
def test_random_faults_break_no_clause(profile: str, seed: int) -> None:
    """The long profile uses fresh seeds and requires every coverage goal."""
    tally = EVENTS.search(range(seed, seed + ENOUGH[EVENTS.level]) if profile == "long" else range(150))
    assert tally.violations == []
    assert {id for id in ELECTIONS + CLAUSES if "-R" not in id} - TABLES - DRILLS <= set(tally.witnesses)
    assert tally.sometimes["a run with a failover"] > 0.8 * tally.seeds
    assert tally.sometimes["a new master recognised a retry"]
    assert profile != "long" or never(EVENTS.level, tally.sometimes) == []


def test_a_master_that_returns_from_a_power_cut_does_not_win_against_slaves_whose_connections_were_reset() -> None:
    assert EVENTS.search([533101]).violations == []


def test_a_rebooted_master_does_not_win_against_the_old_heartbeat_of_a_slave_that_has_caught_up_since() -> None:
    assert EVENTS.search([581, 100115, 102390, 102679]).violations == []


def test_a_seed_is_one_run() -> None:
    for plan in map(draw, range(4)):
        assert play(plan).history == play(plan).history


def test_the_parts_of_a_search_merge_and_a_violation_names_its_seed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for first in ("0", "3"):
        assert search.main(["--jobs", "1", "--first", first, "--seeds", "3", "--out", str(tmp_path / first)]) == 0
    whole = join([json.loads((tmp_path / first).read_text()) for first in ("0", "3")])
    assert (whole["seeds"], whole["witnesses"]) == (6, EVENTS.search(range(6)).witnesses)
    BUGS["epochs_are_not_saved"].plant(monkeypatch)
    assert search.main(["--jobs", "1", "--first", "5", "--seeds", "1", "--show"]) == VIOLATED
    printed = capsys.readouterr().out
    assert "VIOLATION of P-EL-2 by seed 5" in printed
    assert "MasterBegan(" in printed
