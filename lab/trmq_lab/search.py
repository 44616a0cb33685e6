"""Plays many seeds in several processes: `python -m trmq_lab.search --level cores --seeds 100000 --jobs 2 --out FILE`.

Each seed gives a scenario (`atlas.draw`), a simulator plays it, and the clauses judge it. The output counts fault hits, coverage goals
and witnesses, and lists each violation with its seed. The search stops after twenty different violations.

Exit code 1: a violation. Exit code 3: a fully random search of `coverage_goals.ENOUGH` seeds missed a goal, which the last line names.
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import attrs

from trmq_lab import atlas, coverage_goals, judging
from trmq_lab.run import ScenarioRun
from trmq_lab.scenario import FLUSHES, MODES, Flush, Mode, Scenario
from trmq_specs import CLUSTER

DISTINCT_MAX = 20
VIOLATED, NEVER = 1, 3
"""Exit codes."""
CHUNK = {"cores": 250, "shell": 2}


@attrs.define
class Tally:
    """The totals of several seeds. `cells`: "mode|flush|fault" -> runs, hits, witnesses, lost."""

    seeds: int = 0
    judged_by_all: int = 0
    events: int = 0
    history_events: int = 0
    simulated_s: float = 0.0
    busy_s: float = 0.0
    """Processor time, of playing and judging."""
    played_s: float = 0.0
    """Processor time of playing alone."""
    hits: Counter[str] = attrs.Factory(Counter)
    sometimes: Counter[str] = attrs.Factory(Counter)
    witnesses: Counter[str] = attrs.Factory(Counter)
    cells: dict[str, dict[str, Any]] = attrs.Factory(dict)
    violations: list[dict[str, Any]] = attrs.Factory(list)

    def add(self, scenario: Scenario, faults: Sequence[str], run: ScenarioRun, found: judging.RunSummary) -> None:
        self.seeds += 1
        self.events += run.events
        self.history_events += len(run.history.events)
        self.simulated_s += run.simulated_s
        self.hits.update(run.hits)
        self.sometimes.update(run.sometimes)
        self.witnesses.update(found.witnesses)
        for fault in faults or ("none",):
            cell = self.cells.setdefault(
                f"{scenario.mode}|{scenario.flush}|{fault}", {"runs": 0, "hits": 0, "witnesses": Counter(), "lost": 0}
            )
            cell["runs"] += 1
            cell["hits"] += run.hits[fault]
            cell["lost"] += found.lost
            cell["witnesses"].update(found.witnesses)
        for clause, witness in found.violations:
            self.broke(scenario, clause, witness)

    def broke(self, scenario: Scenario, clause: str, witness: str) -> None:
        self.violations.append({"seed": scenario.seed, "clause": clause, "witness": witness[:400], "scenario": scenario.render()})

    def merge(self, other: Tally) -> None:
        for name in ("seeds", "judged_by_all", "events", "history_events", "simulated_s", "busy_s", "played_s"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        for name in ("hits", "sometimes", "witnesses"):
            getattr(self, name).update(getattr(other, name))
        for key, cell in other.cells.items():
            mine = self.cells.setdefault(key, {"runs": 0, "hits": 0, "witnesses": Counter(), "lost": 0})
            for name in ("runs", "hits", "lost"):
                mine[name] += cell[name]
            mine["witnesses"].update(cell["witnesses"])
        self.violations += other.violations

    def distinct(self) -> int:
        """The number of different (seed, clause) pairs among the violations."""
        return len({(found["seed"], found["clause"]) for found in self.violations})


@attrs.frozen
class SearchOptions:
    """The options of a search. All clauses judge one seed in `every`; `ALWAYS` and the history checker judge the others."""

    level: judging.Level
    mode: Mode | None = None
    flush: Flush | None = None
    faults: tuple[str, ...] | None = None
    length: int = 12
    every: int = 1


def say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def search(options: SearchOptions, first: int, count: int) -> Tally:
    """Play and judge `count` seeds from `first` on."""
    tally, play = Tally(), judging.player(options.level)
    for seed in range(first, first + count):
        scenario = atlas.draw(seed, options.mode, options.flush, options.faults, length=options.length)
        faults = scenario.comment.removeprefix("faults: ").split(", ")
        faults = [] if faults == ["none"] else faults
        began = time.process_time()
        try:
            run = play(scenario)
        except Exception as error:
            tally.seeds += 1
            tally.broke(scenario, f"raised {type(error).__name__}", str(error))
            continue
        played = time.process_time()
        whole = seed % options.every == 0
        every = judging.CORES if options.level == "cores" else CLUSTER
        tally.add(scenario, faults, run, judging.summarize(run, every if whole else judging.ALWAYS))
        tally.judged_by_all += whole
        tally.played_s += played - began
        del run
        gc.collect(0)  # cheapest now, while the objects of this run are still in the CPU cache
        tally.busy_s += time.process_time() - began
    return tally


def collect_less_often() -> None:
    """A run's objects live until it ends, so a garbage collection in the middle of it finds little."""
    gc.freeze()
    gc.set_threshold(20_000)


def search_all(options: SearchOptions, first: int, count: int, jobs: int) -> Tally:
    """Run `search` in `jobs` processes. Prints progress every ten seconds, and stops at twenty different violations."""
    tally, at, end, chunk = Tally(), first, first + count, CHUNK[options.level]
    began = said = time.monotonic()
    with ProcessPoolExecutor(jobs, initializer=collect_less_often) as pool:
        running: set[Future[Tally]] = set()
        while running or at < end:
            while at < end and len(running) < 2 * jobs:
                running.add(pool.submit(search, options, at, min(chunk, end - at)))
                at += chunk
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for one in done:
                part = one.result()
                for found in part.violations:
                    say(violation_line(found))
                tally.merge(part)
            if tally.distinct() >= DISTINCT_MAX:
                at = end
            if time.monotonic() - said >= 10:
                said = time.monotonic()
                rate = tally.seeds / (said - began)
                say(f"{tally.seeds} of {count} seeds, {rate:.0f} a second, {tally.distinct()} violations")
    return tally


def violation_line(violation: Mapping[str, Any]) -> str:
    return f"VIOLATION of {violation['clause']} by seed {violation['seed']}: {violation['witness']}"


def report(options: SearchOptions, first: int, tally: Tally, wall_s: float) -> str:
    """The result as text."""
    lines = [
        f"level {options.level}: {tally.seeds} seeds from {first}, {tally.events} events, {tally.history_events}  history events, "
        f"{tally.simulated_s:.0f} simulated s in {wall_s:.1f} s",
        f"{tally.judged_by_all} judged by all clauses, the others by {', '.join(judging.ALWAYS)} and the checker",
        f"per core: {tally.events / max(tally.played_s, 1e-9):.0f} events/s while playing, "
        f"{tally.simulated_s / max(tally.played_s, 1e-9):.0f} simulated s/s while playing, "
        f"{tally.seeds / max(tally.busy_s, 1e-9):.1f} seeds/s with judging, "
        f"{tally.simulated_s / max(tally.busy_s, 1e-9):.0f} simulated s/s",
        f"fault hits: {counts(tally.hits)}",
        f"coverage goals reached: {counts(tally.sometimes)}",
        f"witnesses: {counts(tally.witnesses)}",
    ]
    lines += [violation_line(found) for found in tally.violations[:50]]
    lines.append("no violation" if not tally.violations else f"{tally.distinct()} violations; play one again: trmq sim --seed N")
    little = "" if is_enough(options, tally) else " (expected: few seeds, or fixed options)"
    lines.append(f"coverage goals missed{little}: {', '.join(missed_goals(options, tally)) or 'none'}")
    return "\n".join(lines)


def missed_goals(options: SearchOptions, tally: Tally) -> list[str]:
    return coverage_goals.never(options.level, tally.sometimes)


def is_enough(options: SearchOptions, tally: Tally) -> bool:
    """Whether the search was long and random enough to reach every coverage goal."""
    drawn = (options.mode, options.flush, options.faults) == (None, None, None)
    return drawn and tally.seeds >= coverage_goals.ENOUGH[options.level]


def counts(found: Counter[str]) -> str:
    return ", ".join(f"{name} {found[name]}" for name in sorted(found))


def record(options: SearchOptions, first: int, tally: Tally, wall_s: float, profile: str, commit: str) -> dict[str, Any]:
    """The result as JSON data."""
    return {
        "level": options.level,
        "profile": profile,
        "commit": commit,
        "date": datetime.now(UTC).strftime("%Y-%m-%d"),
        "seeds": tally.seeds,
        "first_seed": first,
        "every": options.every,
        "judged_by_all": tally.judged_by_all,
        "length": options.length,
        "events": tally.events,
        "simulated_s": round(tally.simulated_s, 1),
        "wall_s": round(wall_s, 1),
        "busy_s": round(tally.busy_s, 1),
        "played_s": round(tally.played_s, 1),
        "hits": tally.hits,
        "cells": tally.cells,
        "sometimes": tally.sometimes,
        "witnesses": tally.witnesses,
        "never": missed_goals(options, tally),
        "violations": tally.violations[:200],
    }


def seeds_parser(module: str, description: str, seeds: int) -> argparse.ArgumentParser:
    """A parser with the options that all searches have."""
    parser = argparse.ArgumentParser(prog=f"python -m trmq_lab.{module}", description=description)
    parser.add_argument("--seeds", type=int, default=seeds, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--out", type=Path, help="write the figures to this file, as JSON")
    parser.add_argument("--commit", default="", help="the commit, written to the file")
    return parser


def write_figures(given: argparse.Namespace, level: str, figures: dict[str, Any]) -> None:
    """Write the file of `--out` for a search that has no further options. `trmq_lab.reports.merge_runs` can merge such files."""
    if given.out is not None:
        content = {"level": level, "every": 1, "length": 0, "profile": "long", "first_seed": given.first, "commit": given.commit}
        content |= {"date": datetime.now(UTC).strftime("%Y-%m-%d"), "never": coverage_goals.never(level, figures["sometimes"])}
        given.out.write_text(json.dumps(content | figures, indent=1, sort_keys=True) + "\n")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = seeds_parser("search", "Play and judge many seeds.", 10_000)
    parser.add_argument("--level", choices=sorted(CHUNK), default="cores")
    parser.add_argument("--mode", choices=MODES)
    parser.add_argument("--flush", choices=FLUSHES)
    parser.add_argument("--faults", help="kinds of fault, separated by commas (default: random)")
    parser.add_argument("--length", type=int, default=12, help="maximum number of steps in a scenario")
    parser.add_argument("--every", type=int, default=1, help="judge every n-th seed by all clauses, the others by a few")
    parser.add_argument("--profile", default="long", help="a name for the run, written to the file")
    given = parser.parse_args(arguments)
    faults = None if given.faults is None else tuple(part for part in given.faults.split(",") if part)
    options = SearchOptions(given.level, given.mode, given.flush, faults, given.length, given.every)
    began = time.monotonic()
    tally = search_all(options, given.first, given.seeds, given.jobs)
    wall_s = time.monotonic() - began
    say(report(options, given.first, tally, wall_s))
    if given.out is not None:
        given.out.parent.mkdir(parents=True, exist_ok=True)
        content = record(options, given.first, tally, wall_s, given.profile, given.commit)
        given.out.write_text(json.dumps(content, indent=1, sort_keys=True) + "\n")
    return VIOLATED if tally.violations else NEVER if is_enough(options, tally) and missed_goals(options, tally) else 0


if __name__ == "__main__":
    sys.exit(main())
