"""Plays many seeds and prints the result. The exit codes and the file of figures are those of `trmq_lab.search`."""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import Any

from trmq_lab.coverage_goals import ENOUGH, never
from trmq_lab.election_sim.play import draw, play
from trmq_lab.election_sim.retries import CLAUSES, limits
from trmq_lab.search import (
    DISTINCT_MAX,
    NEVER,
    VIOLATED,
    Tally,
    collect_less_often,
    counts,
    say,
    seeds_parser,
    violation_line,
    write_figures,
)
from trmq_specs import ELECTIONS
from trmq_specs.clause import Verdict
from trmq_specs.history import History

LEVEL = "elected-cores"
CHUNK = 250


def search(seeds: Sequence[int]) -> Tally:
    """Play and judge these seeds. The tally has the first witness of each violated clause in each run."""
    tally, verdict, began = Tally(seeds=len(seeds)), Verdict(), time.process_time()
    for seed in seeds:
        plan, broken = draw(seed), dict[str, object]()
        try:
            world = play(plan)
        except Exception as error:
            broken[f"raised {type(error).__name__}"] = error
        else:
            verdict.judge(History(tuple(world.history)), ELECTIONS + CLAUSES if limits(seed) else ELECTIONS)
            while verdict.violations:
                clause, broken[clause], _ = verdict.violations.pop()
            tally.events += world.events
            tally.simulated_s += world.simulated_s
            tally.hits.update(world.hits)
            tally.sometimes.update(world.sometimes)
            tally.sometimes[f"a run with {plan.mode}"] += 1
            tally.sometimes["a run with windows"] += limits(seed) is not None
            tally.sometimes["a run with a failover"] += world.sometimes["a failover"] > 0
            del world
        tally.violations += [{"seed": seed, "clause": id, "witness": str(one)[:400], "plan": str(plan)} for id, one in broken.items()]
        gc.collect(0)  # cheapest now, while the objects of this run are still in the CPU cache
    tally.witnesses, tally.busy_s = verdict.witnesses, time.process_time() - began
    return tally


def search_all(seeds: Sequence[int], jobs: int) -> Iterator[Tally]:
    pool = ProcessPoolExecutor(jobs, initializer=collect_less_often)
    try:
        yield from pool.map(search, [seeds[at : at + CHUNK] for at in range(0, len(seeds), CHUNK)])
    finally:
        pool.shutdown(cancel_futures=True)


def show(seed: int) -> None:
    say(str(plan := draw(seed)))
    for event in play(plan).history:
        say(f"{getattr(event, 'at', 0.0):9.4f} {event!r}")


def figures(tally: Tally, wall_s: float) -> dict[str, Any]:
    content = {name: getattr(tally, name) for name in ("seeds", "events", "hits", "sometimes", "witnesses", "violations")}
    return content | {"simulated_s": round(tally.simulated_s, 1), "wall_s": round(wall_s, 1), "busy_s": round(tally.busy_s, 1)}


def main(arguments: Sequence[str] | None = None) -> int:
    parser = seeds_parser("election_sim", "Strike the decisions of automatic failover.", ENOUGH[LEVEL])
    parser.add_argument("--show", action="store_true", help="print the events of the first seed")
    parser.add_argument("--mode", choices=("controller", "vote"), help="skip the seeds of the other mode")
    given = parser.parse_args(arguments)
    seeds = [seed for seed in range(given.first, given.first + given.seeds) if given.mode in (None, draw(seed).mode)]
    if given.show:
        show(given.first)
    tally, began = Tally(), time.monotonic()
    for part in search_all(seeds, given.jobs):
        tally.merge(part)
        for found in part.violations:
            say(violation_line(found))
        if tally.distinct() >= DISTINCT_MAX:
            break
        if not tally.seeds % 5_000:
            say(f"{tally.seeds} of {len(seeds)} seeds, {tally.distinct()} violations")
    write_figures(given, LEVEL, figures(tally, time.monotonic() - began))
    say(f"{tally.seeds} seeds, {tally.events} events, {tally.simulated_s:.0f} simulated s, {tally.busy_s:.1f} s of processor time")
    say(f"fault hits: {counts(tally.hits)}\ncoverage goals reached: {counts(tally.sometimes)}\nwitnesses: {counts(tally.witnesses)}")
    say(f"{tally.distinct()} violations; play one again: --first N --seeds 1 --show" if tally.violations else "no violation")
    if missed := never(LEVEL, tally.sometimes) if tally.seeds >= ENOUGH[LEVEL] else []:
        say(f"coverage goals missed: {', '.join(missed)}")
    return VIOLATED if tally.violations else NEVER if missed else 0
