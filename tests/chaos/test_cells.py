"""Fourteen kinds of fault x four deployments x both flush modes. Each fault comes during sends, and every clause is checked."""

from __future__ import annotations

import pytest

from trmq_lab.atlas import FAULTS
from trmq_lab.reports.cells import CELLS, Cells, scenario_of
from trmq_lab.scenario import FLUSHES, MODES, Flush, Mode, check, parse
from trmq_specs import CLUSTER
from trmq_specs.clause import checks

pytestmark = pytest.mark.slow


def test_every_cell_has_a_scenario() -> None:
    assert len(CELLS) == 14 * 4 * 2
    for cell in CELLS:
        for turn in range(20):
            scenario = scenario_of(*cell, turn)
            check(scenario)
            assert parse(scenario.render()) == scenario, "as a file it is the same"
    seeds = {scenario_of(*cell, turn).seed for cell in CELLS for turn in range(20)}
    assert len(seeds) == 20 * len(CELLS), "no schedule twice"


@checks(*CLUSTER)
@pytest.mark.parametrize(("mode", "flush"), [(mode, flush) for mode in MODES for flush in FLUSHES])
def test_every_clause_holds_in_every_cell(mode: Mode, flush: Flush, profile: str) -> None:
    runs = 20 if profile == "long" else 1
    for fault in FAULTS:
        tally = Cells("shell").search(range(CELLS.index((mode, flush, fault)), runs * len(CELLS), len(CELLS)))
        violations = tally.violations
        assert not violations, "\n".join(f"{found['clause']} {found['witness']}\n{found['scenario']}" for found in violations[:3])
        cell = tally.cells[f"{mode}|{flush}|{fault}"]
        print(f"{mode}, {flush}, {fault}: {cell['runs']} runs, {cell['hits']} hits, {cell['lost']} lost as may be")
        assert cell["hits"] or runs == 1, f"{fault} never struck anything in {runs} runs"
