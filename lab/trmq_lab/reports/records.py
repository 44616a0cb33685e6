"""Records searches, and writes a page of their figures. Git ignores both: a search says little about the code of a later commit."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from trmq_lab.campaign import Campaign, Tally, conduct, write_figures
from trmq_lab.coverage_goals import ENOUGH
from trmq_lab.election_sim.search import ElectionEvents
from trmq_lab.elections.search import Elections
from trmq_lab.reports import cells, elected_cells, guarantees
from trmq_lab.search import Scenarios

FOLDER = "reports/searches"
PAGE = "reports/fault-counts.md"
CELL_RUNS = 4
ELECTED_SEEDS = [cell * elected_cells.SEEDS_A_CELL + run for cell in range(len(elected_cells.CELLS)) for run in range(CELL_RUNS)]
CAMPAIGNS: Mapping[str, tuple[Campaign[Any, Any], Sequence[int] | None]] = {
    "l2-cells": (cells.Cells("cores"), range(5 * CELL_RUNS * len(cells.CELLS))),
    "l3-cells": (cells.Cells("shell"), range(CELL_RUNS * len(cells.CELLS))),
    "l3-elected-cells": (elected_cells.ElectedCells(), ELECTED_SEEDS),
    "l2-seeds": (Scenarios("cores"), None),
    "l2-elected-seeds": (ElectionEvents(), None),
    "l3-seeds": (Scenarios("shell"), None),
    "l3-elected-seeds": (Elections(), None),
}
"""File -> its campaign and its seeds. None stands for as many fresh seeds as the coverage goals need."""


def commit() -> str:
    return subprocess.run(["git", "rev-parse", "--short=8", "HEAD"], capture_output=True, text=True, check=False).stdout.strip()


def _write_page() -> None:
    Path(PAGE).write_text(guarantees.page(guarantees.load(Path(FOLDER))))


def write_mixed(figures: Mapping[str, Any], first_seed: int, wall_s: float, commit: str) -> None:
    labels = {
        "level": "mixed",
        "first_seed": first_seed,
        "wall_s": round(wall_s),
        "commit": commit,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
    }
    rounded = {key: round(value, 1) if isinstance(value, float) else value for key, value in figures.items()}
    write_figures(Path(FOLDER, "l3-mixed.json"), rounded | labels)
    _write_page()


def renew(name: str, first_seed: int, jobs: int, commit: str) -> Tally:
    campaign, seeds = CAMPAIGNS[name]
    profile = "long" if seeds is None else name.partition("-")[2].replace("-", " ")
    seeds = seeds or range(first_seed, first_seed + ENOUGH[campaign.level])
    tally = conduct(campaign, seeds, jobs, Path(FOLDER, f"{name}.json"), commit=commit, profile=profile)
    _write_page()
    return tally
