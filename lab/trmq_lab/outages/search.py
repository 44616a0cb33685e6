"""The campaign of power cuts in a busy cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from trmq_lab import coverage_goals
from trmq_lab.campaign import Campaign, Tally, command, parser_of
from trmq_lab.outages.plan import Plan, draw
from trmq_lab.outages.play import OutageResult, judge, play
from trmq_specs.history import ServerExited

CUTS = "power"
ENDED = "a server ended by itself"
"""Always a violation, because no disk fails in these runs."""
KEY_NOT_FOUND = "a query by key and time does not find a message that was sent to the healthy cluster"
BEHIND = "a slave lacks a part of its master's log after minutes without faults"


class Outages(Campaign[Plan, OutageResult]):
    level = "outages"

    def draw(self, seed: int) -> Plan:
        return draw(seed)

    def play(self, plan: Plan) -> OutageResult:
        return play(plan)

    def judge(self, plan: Plan, run: OutageResult) -> Tally:
        tally = Tally.of(judge(run), events=len(run.history.events), hits=Counter({CUTS: plan.cuts}), sometimes=run.sometimes)
        for event in run.history.all(ServerExited):
            tally.broke(ENDED, event)
        if not run.found:
            tally.broke(KEY_NOT_FOUND, "the last message")
        if run.behind:
            tally.broke(BEHIND, "at the end")
        return tally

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
        cuts -= draw(end).cuts
        end += 1
    return range(first, end)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("outages", "Cut the power of a busy cluster at random moments.")
    parser.add_argument("--cuts", type=int, default=coverage_goals.ENOUGH_CUTS, help="number of power cuts")
    parser.add_argument("--first", type=int, default=0, help="the first seed; one run: --cuts 1")
    given = parser.parse_args(arguments)
    return command(Outages(), given, seeds_with(given.cuts, given.first))
