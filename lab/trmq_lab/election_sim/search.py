"""The campaign of the decisions of automatic failover, on the event queue."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from trmq_lab.campaign import Campaign, Tally, command, parser_of
from trmq_lab.coverage_goals import ENOUGH
from trmq_lab.election_sim.play import draw, play
from trmq_lab.election_sim.retries import CLAUSES, limits
from trmq_lab.election_sim.world import World
from trmq_lab.testbed.plan import Plan
from trmq_specs import ELECTIONS
from trmq_specs.clause import Verdict
from trmq_specs.history import History


class ElectionRun(NamedTuple):
    history: History
    world: World


class ElectionEvents(Campaign[Plan, ElectionRun]):
    level = "elected-cores"

    def draw(self, seed: int) -> Plan:
        return draw(seed)

    def play(self, plan: Plan) -> ElectionRun:
        world = play(plan)
        return ElectionRun(History(tuple(world.history)), world)

    def judge(self, plan: Plan, run: ElectionRun) -> Tally:
        world = run.world
        windows = limits(plan.seed) is not None
        verdict = Verdict().judge(run.history, ELECTIONS + CLAUSES if windows else ELECTIONS)
        tally = Tally.of(verdict, events=world.events, simulated_s=world.simulated_s, hits=world.hits, sometimes=world.sometimes)
        tally.sometimes[f"a run with {plan.mode}"] += 1
        tally.sometimes["a run with windows"] += windows
        tally.sometimes["a run with a failover"] += world.sometimes["a failover"] > 0
        return tally


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("election_sim", "Strike the decisions of automatic failover.", ENOUGH[ElectionEvents.level])
    parser.add_argument("--mode", choices=("controller", "vote"), help="skip the seeds of the other mode")
    given = parser.parse_args(arguments)
    seeds = [seed for seed in range(given.first, given.first + given.seeds) if given.mode in (None, draw(seed).mode)]
    return command(ElectionEvents(), given, seeds)
