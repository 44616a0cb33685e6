"""The search of scenarios with power cuts. Its size is a number of cuts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from trmq_lab import coverage_goals
from trmq_lab.campaign import Campaign, Tally, command, parser_of
from trmq_lab.outages.plan import cuts_of, draw
from trmq_lab.run import ScenarioRun
from trmq_lab.scenario import Scenario
from trmq_lab.search import Scenarios

CUTS = "power"
SHELL = Scenarios("shell")


class Outages(Campaign[Scenario, ScenarioRun]):
    level = "outages"

    def draw(self, seed: int) -> Scenario:
        return draw(seed)

    def play(self, plan: Scenario) -> ScenarioRun:
        return SHELL.play(plan)

    def judge(self, plan: Scenario, run: ScenarioRun) -> Tally:
        tally = SHELL.judge(plan, run)
        tally.hits[CUTS] = cuts_of(plan.seed)  # a cut of two brokers counts once
        return tally

    def describe(self, plan: Scenario) -> str:
        return plan.render()

    def figures(self, tally: Tally) -> dict[str, Any]:
        return super().figures(tally) | {"runs": tally.seeds, "cuts": tally.hits[CUTS]}

    def missed_goals(self, tally: Tally) -> list[str]:
        return [name for name in coverage_goals.OUTAGES if not tally.sometimes[name]]

    def is_enough(self, tally: Tally) -> bool:
        return tally.hits[CUTS] >= coverage_goals.ENOUGH_CUTS


def seeds_with(cuts: int, first: int) -> range:
    """The seeds from `first` on that have so many power cuts."""
    end = first
    while cuts > 0:
        cuts -= cuts_of(end)
        end += 1
    return range(first, end)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("outages", "Cut the power of a busy cluster at random moments.")
    parser.add_argument("--cuts", type=int, default=coverage_goals.ENOUGH_CUTS, help="number of power cuts")
    parser.add_argument("--first", type=int, default=0, help="the first seed; one run: --cuts 1")
    given = parser.parse_args(arguments)
    return command(Outages(), given, seeds_with(given.cuts, given.first))
