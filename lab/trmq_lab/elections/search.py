"""The campaign of whole servers that elect their master."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from trmq_lab.campaign import Campaign, Tally, command, parser_of
from trmq_lab.coverage_goals import ENOUGH
from trmq_lab.elections.plan import draw, draw_with_proxy
from trmq_lab.elections.play import Played, play
from trmq_lab.testbed.plan import Plan
from trmq_specs import ELECTIONS
from trmq_specs.clause import Verdict

CLAUSES = (*ELECTIONS, "P-ONCE-1", "P-HEAL-1", "P-HEAL-2", "P-HEAL-4", "P-PXY-1")


def judge(played: Played, clauses: Iterable[str] = CLAUSES) -> Tally:
    tally = Tally.of(Verdict().judge(played.history, clauses), events=len(played.history.events), sometimes=played.sometimes)
    tally.simulated_s = max((getattr(event, "at", 0.0) for event in played.history.events), default=0.0)
    for failure in played.failures:
        tally.broke("a server failed", failure)
    return tally


class Elections(Campaign[Plan, Played]):
    level = "elected-shell"

    def draw(self, seed: int) -> Plan:
        return draw(seed)

    def play(self, plan: Plan) -> Played:
        return play(plan)

    def judge(self, plan: Plan, run: Played) -> Tally:
        return judge(run)


class ElectionsWithProxy(Elections):
    def draw(self, seed: int) -> Plan:
        return draw_with_proxy(seed)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("elections", "Strike a group that elects its master at random.", ENOUGH[Elections.level])
    parser.add_argument("--proxy", action="store_true", help="the applications reach the group through the proxy")
    options = parser.parse_args(arguments)
    return command(ElectionsWithProxy() if options.proxy else Elections(), options)
