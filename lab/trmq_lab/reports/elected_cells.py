"""Plays each fault of a machine in each mode that elects, at L3, for `docs/guarantees.md`.

    python -m trmq_lab.reports.elected_cells --runs 4 --out reports/runs/l3-elected-cells.json

A run has one fault under load. It hits the master, in every fourth run a slave. One slave has a slow link, so the logs differ.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import trio

from trmq_lab.elections.faults import REBOOT_S
from trmq_lab.elections.plan import Plan
from trmq_lab.elections.play import Run, play
from trmq_lab.elections.promises import DEPLOYMENTS, STOPS, WITHOUT_ALL_ACK
from trmq_lab.elections.search import FAILED
from trmq_lab.elections.servers import until
from trmq_lab.scenario import FLUSHES
from trmq_lab.search import VIOLATED, say
from trmq_specs import ELECTIONS
from trmq_specs.clause import Verdict
from trmq_specs.elections import HEALS_S, is_listed
from trmq_specs.history import FaultsHealed, History, NodeStopped, QueueListed, SendAcknowledged

CELLS: list[tuple[str, str, str]] = list(product(DEPLOYMENTS, FLUSHES, STOPS))
SLOW_S = 0.04


async def one_fault(fault: str, run: Run) -> None:
    servers, clients, net = run.servers, run.clients, run.servers.world.net
    master, slow, other = sorted(servers.brokers, key=lambda name: name not in servers.masters())
    rng = servers.world.rng("faults")
    target, delay = other if servers.plan.seed % 4 == 3 else master, net.delay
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


def play_cell(runs: int, cell: tuple[str, str, str]) -> dict[str, Any]:
    """A fault has hit if a send had succeeded before it."""
    (mode, flush, fault), figures, verdict = cell, Counter[str](), Verdict()
    deployment, first = DEPLOYMENTS[mode], CELLS.index(cell) * 1000
    for seed in range(first, first + runs):
        plan = Plan(seed, controllers=deployment.controllers, sync_flush=flush == "sync", kinds=(fault,))
        played = play(plan, partial(one_fault, fault), **({} if deployment.all_ack else {"all_ack_in_sync_state_set": False}))
        history = played.history
        verdict.judge(history, ELECTIONS if deployment.all_ack else WITHOUT_ALL_ACK)
        verdict.violations += [(FAILED, failure, history.origin) for failure in played.failures]
        hit = any(ack.at <= history.last_time(NodeStopped) for ack in history.all(SendAcknowledged))
        figures.update(runs=1, hits=int(hit), lost=lost(history), events=len(history.events))
        figures["simulated_s"] += round(history.last_time(FaultsHealed, QueueListed))
    violations = [{"clause": id, "witness": str(witness)[:400], "scenario": plan} for id, witness, plan in verdict.violations]
    return {"figures": figures, "witnesses": verdict.witnesses, "violations": violations}


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m trmq_lab.reports.elected_cells", description="Play each fault under elections.")
    parser.add_argument("--runs", type=int, default=4, help="runs of each cell")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--out", type=Path, help="write the figures to this file, as JSON")
    parser.add_argument("--commit", default="")
    given, began = parser.parse_args(arguments), time.monotonic()
    with ProcessPoolExecutor(given.jobs, initializer=logging.disable, initargs=(logging.CRITICAL,)) as pool:
        done = list(pool.map(partial(play_cell, given.runs), CELLS))
    total, violations = sum((one["figures"] for one in done), Counter[str]()), [found for one in done for found in one["violations"]]
    result = {
        "level": "shell",
        "profile": "elections",
        "commit": given.commit,
        "date": datetime.now(UTC).strftime("%Y-%m-%d"),
        "seeds": total["runs"],
        "first_seed": 0,
        "events": total["events"],
        "simulated_s": total["simulated_s"],
        "wall_s": round(time.monotonic() - began, 1),
        "cells": {"|".join(cell): one["figures"] for cell, one in zip(CELLS, done, strict=True)},
        "witnesses": sum((one["witnesses"] for one in done), Counter[str]()),
        "violations": violations,
    }
    if given.out is not None:
        given.out.write_text(json.dumps(result, indent=1, sort_keys=True) + "\n")
    for found in violations[:20]:
        say(f"{found['scenario']}: {found['clause']} broken by {found['witness']}")
    say(f"{len(CELLS)} cells, {total['runs']} runs, {total['lost']} acknowledged messages lost, {len(violations)} violations")
    return VIOLATED if violations else 0


if __name__ == "__main__":
    raise SystemExit(main())
