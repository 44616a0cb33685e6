"""The campaign of random scenarios: `python -m trmq_lab.search --level cores --seeds 100000`.

Each seed gives a scenario (`atlas.draw`), a simulator plays it, and the clauses and the history checker judge it.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from typing import Any

import attrs

from trmq_lab import atlas, judging
from trmq_lab.campaign import Campaign, Tally, command, parser_of
from trmq_lab.run import ScenarioRun
from trmq_lab.scenario import FLUSHES, MODES, Flush, Mode, Scenario
from trmq_specs import CLUSTER


@attrs.define
class Scenarios(Campaign[Scenario, ScenarioRun]):
    """All clauses judge one seed in `every`; `judging.ALWAYS` and the history checker judge the others."""

    level: judging.Level
    mode: Mode | None = None
    flush: Flush | None = None
    faults: tuple[str, ...] | None = None
    length: int = 12
    every: int = 1
    plan_field = "scenario"

    def draw(self, seed: int) -> Scenario:
        return atlas.draw(seed, self.mode, self.flush, self.faults, length=self.length)

    def play(self, plan: Scenario) -> ScenarioRun:
        return judging.player(self.level)(plan)

    def clauses(self) -> tuple[str, ...]:
        return judging.CORES if self.level == "cores" else CLUSTER

    def judge(self, plan: Scenario, run: ScenarioRun) -> Tally:
        whole = plan.seed % self.every == 0
        found = judging.summarize(run, self.clauses() if whole else judging.ALWAYS)
        tally = Tally(1, whole, run.events, run.simulated_s, hits=run.hits, sometimes=run.sometimes, witnesses=found.witnesses)
        for fault in plan.comment.removeprefix("faults: ").split(", "):
            cell = f"{plan.mode}|{plan.flush}|{fault}"
            tally.cells[cell] = Counter(runs=1, hits=run.hits[fault], lost=found.lost)
            tally.cell_witnesses[cell] = found.witnesses
        for clause, witness in found.violations:
            tally.broke(clause, witness)
        return tally

    def describe(self, plan: Scenario) -> str:
        return plan.render()

    def options(self) -> dict[str, Any]:
        return {"every": self.every, "length": self.length}

    def is_enough(self, tally: Tally) -> bool:
        return (self.mode, self.flush, self.faults) == (None, None, None) and super().is_enough(tally)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("search", "Play and judge many seeds.", 10_000)
    parser.add_argument("--level", choices=judging.LEVELS, default="cores")
    parser.add_argument("--mode", choices=MODES)
    parser.add_argument("--flush", choices=FLUSHES)
    parser.add_argument("--faults", help="kinds of fault, separated by commas (default: random)")
    parser.add_argument("--length", type=int, default=12, help="maximum number of steps in a scenario")
    parser.add_argument("--every", type=int, default=1, help="judge every n-th seed by all clauses, the others by a few")
    given = parser.parse_args(arguments)
    faults = None if given.faults is None else tuple(part for part in given.faults.split(",") if part)
    return command(Scenarios(given.level, given.mode, given.flush, faults, given.length, given.every), given)


if __name__ == "__main__":
    sys.exit(main())
