"""Plays each fault of a machine in each mode that elects, at L3, for `docs/internals/fault-counts.md`.

    python -m trmq_lab.reports.elected_cells --runs 4 --out reports/searches/l3-elected-cells.json

A run has one fault under load. It hits the master, in every fourth run a slave. One slave has a slow link, so the logs differ.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import product
from typing import Any

import attrs
import trio

from trmq_lab.campaign import Tally, command, parser_of
from trmq_lab.elections.promises import DEPLOYMENTS, STOPS, WITHOUT_ALL_ACK
from trmq_lab.elections.search import Elections
from trmq_lab.elections.story import election
from trmq_lab.features.play import Played, Run, play
from trmq_lab.features.search import judge
from trmq_lab.scenario import FLUSHES
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.plan import REBOOT_S, Plan
from trmq_specs import ELECTIONS
from trmq_specs.elections import HEALS_S, is_listed
from trmq_specs.history import History, NodeStopped, QueueListed, SendAcknowledged

CELLS: list[tuple[str, str, str]] = list(product(DEPLOYMENTS, FLUSHES, STOPS))
SEEDS_A_CELL = 1000
SLOW_S = 0.04


async def one_fault(fault: str, run: Run) -> None:
    servers = run.servers
    clients = run.clients
    net = run.servers.world.net
    master, slow, other = sorted(servers.brokers, key=lambda name: name not in servers.masters())
    rng = servers.world.rng("faults")
    target = other if servers.plan.seed % 4 == 3 else master
    delay = net.delay
    net.delay = lambda source, to, dice: SLOW_S if (source, to) == (master, slow) else dice.random() * servers.plan.network_s
    for _ in range(5):
        clients.send_soon()
        await trio.sleep(rng.uniform(0.01, SLOW_S))
    await clients.read(master)
    if fault == "close":
        servers.stop(target, 1.0)
    else:
        servers.crash(target, STOPS[fault], math.inf if fault == "machine" else 1.0 if fault in ("kill", "disk") else REBOOT_S)
    await until(lambda: set(servers.masters()) - {target}, HEALS_S)
    net.delay = delay
    for node in servers.masters():
        await clients.send(node)
        await clients.read(node)


def lost(history: History) -> int:
    queues = list(history.all(QueueListed))
    return sum(not all(is_listed(ack, queue) for queue in queues) for ack in history.all(SendAcknowledged))


class ElectedCells(Elections):
    """Each cell has `SEEDS_A_CELL` seeds in a row."""

    level = "shell"
    plan_field = "scenario"

    def draw(self, seed: int) -> Plan:
        mode, flush, fault = CELLS[seed // SEEDS_A_CELL]
        return Plan(seed, controllers=DEPLOYMENTS[mode].controllers, sync_flush=flush == "sync", kinds=(fault,))

    def play(self, plan: Plan) -> Played:
        mode, _, fault = CELLS[plan.seed // SEEDS_A_CELL]
        config = {} if DEPLOYMENTS[mode].all_ack else {"all_ack_in_sync_state_set": False}
        return play(election(partial(one_fault, fault), **config), plan)

    def judge(self, plan: Plan, run: Played) -> Tally:
        """A fault has hit if a send had succeeded before it."""
        cell = CELLS[plan.seed // SEEDS_A_CELL]
        history = run.history
        tally = judge(attrs.evolve(run, sometimes=Counter()), ELECTIONS if DEPLOYMENTS[cell[0]].all_ack else WITHOUT_ALL_ACK)
        hit = any(ack.at <= history.last_time(NodeStopped) for ack in history.all(SendAcknowledged))
        figures = Counter(runs=1, hits=int(hit), lost=lost(history), events=tally.events, simulated_s=round(tally.simulated_s))
        tally.cells["|".join(cell)] = figures
        return tally

    def options(self) -> dict[str, Any]:
        return {}

    def missed_goals(self, tally: Tally) -> list[str]:
        return []


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("reports.elected_cells", "Play each fault under elections.")
    parser.add_argument("--runs", type=int, default=4, help="runs of each cell")
    parser.set_defaults(profile="elections")
    given = parser.parse_args(arguments)
    if not 1 <= given.runs <= SEEDS_A_CELL:
        parser.error(f"--runs must be from 1 to {SEEDS_A_CELL}")
    return command(ElectedCells(), given, [cell * SEEDS_A_CELL + turn for cell in range(len(CELLS)) for turn in range(given.runs)])


if __name__ == "__main__":
    raise SystemExit(main())
