"""The page of fault counts is up to date with the saved results. Each cell has a promise with figures, or a reason."""

from __future__ import annotations

from pathlib import Path

import pytest

from simulated.failover.mutants import half_is_a_majority
from trmq.errors import ConfigError
from trmq_lab.atlas import FAULTS
from trmq_lab.coverage_goals import ENOUGH, never
from trmq_lab.elections import promises
from trmq_lab.reports import elected_cells
from trmq_lab.reports.guarantees import SEARCHES, cells_of, clauses, empty_without_reason, load, page, promise
from trmq_lab.scenario import FLUSHES, MODES
from trmq_specs.clause import REGISTRY

DOCS = Path(__file__).parent.parent.parent / "docs"
RUNS = load(DOCS.parent / "lab" / "recorded")


def test_the_page_is_current() -> None:
    assert (DOCS / "fault-counts.md").read_text() == page(RUNS), "run `python -m trmq_lab.reports.guarantees > docs/fault-counts.md`"


def test_no_cell_is_empty_without_a_reason() -> None:
    assert empty_without_reason(cells_of(RUNS)) == []


def test_nothing_was_violated_and_nothing_rare_was_missed() -> None:
    for run in RUNS:
        assert run["violations"] == [], run["level"]
        assert [name for name, count in run.get("sometimes", {}).items() if not count] == []


def test_no_long_search_missed_what_has_to_come_about() -> None:
    """Covers unrestricted searches with enough seeds. (A search records its scenario length; the matrix of cells does not.)"""
    long = [run for run in RUNS if run["level"] in ENOUGH and "length" in run and run["seeds"] >= ENOUGH[run["level"]]]
    assert "cores" in {run["level"] for run in long}
    for run in long:
        assert never(run["level"], run["sometimes"]) == [], f"{run['level']}, {run['seeds']} seeds from {run['first_seed']}"


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("flush", FLUSHES)
def test_every_cell_has_a_promise_and_its_clauses(mode: str, flush: str) -> None:
    for fault in FAULTS:
        assert promise(mode, flush, fault)  # type: ignore[arg-type]
        assert set(clauses(mode, flush, fault)) <= set(REGISTRY)  # type: ignore[arg-type]


def test_a_group_that_elects_has_lost_messages_only_where_its_row_allows_it() -> None:
    cells = cells_of(RUNS)
    losing = [cell for cell in elected_cells.CELLS if cells["shell", *cell].lost]
    assert losing, "no run shows the price of allAckInSyncStateSet=false"
    assert [cell for cell in losing if promises.promise(*cell).startswith("nothing")] == []
    assert {id for cell in elected_cells.CELLS for id in promises.clauses(*cell)} <= set(REGISTRY)


@pytest.mark.slow
def test_the_run_of_such_a_cell_notices_a_seeded_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    campaign, seed = elected_cells.ElectedCells(), elected_cells.CELLS.index(("vote", "async", "machine")) * elected_cells.SEEDS_A_CELL
    assert campaign.search([seed]).violations == []
    half_is_a_majority(monkeypatch)
    assert "P-EL-6" in {found["clause"] for found in campaign.search([seed]).violations}


def test_an_empty_cell_is_noticed() -> None:
    cells = cells_of(RUNS)
    gone = ("shell", "sync-pair", "async", "kill")
    assert empty_without_reason({place: cell for place, cell in cells.items() if place != gone}) == [gone]


def test_a_file_that_is_no_result_is_named(tmp_path: Path) -> None:
    (tmp_path / "x.json").write_text("{")
    with pytest.raises(ConfigError, match=r"x\.json: not JSON"):
        load(tmp_path)


def test_what_other_checks_keep_beside_the_searches_is_passed_over(tmp_path: Path) -> None:
    for number, text in enumerate(('{"level": "L0"}', '{"level": "L1"}', '[{"level": "cores"}]', '{"rows": []}')):
        (tmp_path / f"{number}.json").write_text(text)
    assert load(tmp_path) == []
    assert {run["level"] for run in RUNS} == set(SEARCHES)
