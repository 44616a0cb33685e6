"""A campaign draws a plan from a seed, plays it and judges it. One loop searches the seeds of any campaign, and one tally counts.

Exit codes of the `python -m` commands: 1 for a violation, 3 if a search that was long enough missed a coverage goal.
"""

from __future__ import annotations

import argparse
import gc
import json
import logging
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Generator, Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Generic, TypeVar

import attrs
import trio

from trmq.sim.determinism import RUNS_ON
from trmq_lab import coverage_goals
from trmq_lab.testbed.nodes import root
from trmq_specs.clause import Verdict
from trmq_specs.history import RecordRead

Plan = TypeVar("Plan")
Run = TypeVar("Run")
VIOLATED = 1
NEVER = 3
VIOLATIONS_MAX = 20
"""A search stops after so many."""


@attrs.define
class Tally:
    """The totals of one run or many. `hits`: faults that had an effect. `sometimes`: coverage goals. `witnesses`: cases of each clause."""

    seeds: int = 0
    judged_by_all: int = 0
    events: int = 0
    simulated_s: float = 0.0
    busy_s: float = 0.0
    """Processor time."""
    played_s: float = 0.0
    """The part of it without the judging."""
    hits: Counter[str] = attrs.Factory(Counter)
    sometimes: Counter[str] = attrs.Factory(Counter)
    witnesses: Counter[str] = attrs.Factory(Counter)
    cells: dict[str, Counter[str]] = attrs.Factory(dict)
    """By "mode|flush|fault": the runs, the hits, and the messages that were lost where that is allowed."""
    cell_witnesses: dict[str, Counter[str]] = attrs.Factory(dict)
    violations: list[dict[str, Any]] = attrs.Factory(list)
    """The first witness of each violated clause in each run."""

    @classmethod
    def of(cls, verdict: Verdict, **figures: Any) -> Tally:
        """The tally of one run."""
        tally = cls(seeds=1, judged_by_all=1, witnesses=verdict.witnesses, **figures)
        for clause, witness, _ in verdict.violations:
            tally.broke(clause, witness)
        return tally

    def broke(self, clause: str, witness: object) -> None:
        if all(found["clause"] != clause for found in self.violations):
            self.violations.append({"clause": clause, "witness": str(witness)[:500]})

    def merge(self, other: Tally) -> None:
        for name in ("seeds", "judged_by_all", "events", "simulated_s", "busy_s", "played_s"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        for name in ("hits", "sometimes", "witnesses"):
            getattr(self, name).update(getattr(other, name))
        for mine, theirs in (self.cells, other.cells), (self.cell_witnesses, other.cell_witnesses):
            for key, cell in theirs.items():
                mine.setdefault(key, Counter()).update(cell)
        self.violations += other.violations


class Campaign(ABC, Generic[Plan, Run]):
    """A kind of random run. Instances go to other processes, so they hold only their options."""

    level: str
    """The name in reports, and in `coverage_goals`."""
    plan_field = "plan"
    """The field of a violation that has its plan."""

    @abstractmethod
    def draw(self, seed: int) -> Plan: ...

    @abstractmethod
    def play(self, plan: Plan) -> Run:
        """The result has a `history`."""

    @abstractmethod
    def judge(self, plan: Plan, run: Run) -> Tally:
        """Judge the run by the campaign's clauses."""

    def describe(self, plan: Plan) -> str:
        return str(plan)

    def options(self) -> dict[str, Any]:
        """Searches can be merged if these are equal."""
        return {"every": 1, "length": 0}

    def figures(self, tally: Tally) -> dict[str, Any]:
        """The totals for `--out`. Its fields are public."""
        figures = attrs.asdict(tally, recurse=False)
        witnesses = figures.pop("cell_witnesses")
        cells = {key: {**cell, "witnesses": witnesses[key]} if key in witnesses else cell for key, cell in tally.cells.items()}
        return figures | {"cells": cells}

    def missed_goals(self, tally: Tally) -> list[str]:
        return coverage_goals.never(self.level, tally.sometimes)

    def is_enough(self, tally: Tally) -> bool:
        """Whether the search was long and random enough to reach every coverage goal."""
        return tally.seeds >= coverage_goals.ENOUGH.get(self.level, 0)

    def exit_code(self, tally: Tally) -> int:
        return VIOLATED if tally.violations else NEVER if self.is_enough(tally) and self.missed_goals(tally) else 0

    def search(self, seeds: Iterable[int]) -> Tally:
        """Play and judge these seeds in this process."""
        tally = Tally()
        began = time.process_time()
        for seed in seeds:
            tally.merge(self._try_seed(seed))
            gc.collect(0)  # cheapest now, while the objects of this run are still in the CPU cache
        tally.busy_s = time.process_time() - began
        return tally

    def _try_seed(self, seed: int) -> Tally:
        plan = self.draw(seed)
        began = time.process_time()
        try:
            run = self.play(plan)
            played_s = time.process_time() - began
            tally = self.judge(plan, run)
            tally.played_s = played_s
        except Exception as error:
            tally = Tally(seeds=1)
            tally.broke(f"raised {type(root(error)).__name__}", root(error))
        for found in tally.violations:
            found.update({"seed": getattr(plan, "seed", seed), self.plan_field: self.describe(plan)})
        return tally


# --- the search


def say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def _prepare() -> None:
    logging.disable(logging.CRITICAL)  # servers would log every injected fault
    gc.freeze()  # the modules are most of the objects
    gc.set_threshold(20_000)  # a run's objects live until it ends, so a collection in the middle of it finds little


def _parts(campaign: Campaign[Any, Any], seeds: Sequence[int], jobs: int) -> Generator[Tally]:
    size = 250 if campaign.level.endswith("cores") else 1
    chunks = [seeds[at : at + size] for at in range(0, len(seeds), size)]
    if jobs == 1:
        _prepare()
        yield from map(campaign.search, chunks)
        return
    pool = ProcessPoolExecutor(jobs, initializer=_prepare)
    try:
        yield from pool.map(campaign.search, chunks)
    finally:
        pool.shutdown(cancel_futures=True)


def search_all(campaign: Campaign[Any, Any], seeds: Sequence[int], jobs: int) -> Tally:
    """Search in `jobs` processes. Prints each violation at once, and the progress every ten seconds."""
    tally = Tally()
    said = time.monotonic()
    with closing(_parts(campaign, seeds, jobs)) as parts:
        for part in parts:
            tally.merge(part)
            for found in part.violations:
                say(f"VIOLATION of {found['clause']} by seed {found['seed']}: {found['witness']}\n{found[campaign.plan_field]}")
            if len(tally.violations) >= VIOLATIONS_MAX:
                break
            if time.monotonic() - said >= 10:
                said = time.monotonic()
                say(f"{tally.seeds} of {len(seeds)} seeds, {len(tally.violations)} violations")
    return tally


def counts(found: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(found.items()) if count)


def write_figures(path: Path, figures: Mapping[str, Any]) -> None:
    """JSON with one line for each key."""
    path.parent.mkdir(parents=True, exist_ok=True)
    lines = (f" {json.dumps(key)}: {json.dumps(figures[key], sort_keys=True)}" for key in sorted(figures))
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def conduct(campaign: Campaign[Any, Any], seeds: Sequence[int], jobs: int, out: Path | None = None, **labels: Any) -> Tally:
    """Search, print the result, and write it to `out` with the `labels`."""
    began = time.monotonic()
    tally = search_all(campaign, seeds, jobs)
    wall_s = time.monotonic() - began
    missed = campaign.missed_goals(tally)
    say(f"{campaign.level}: {tally.seeds} seeds, {tally.events} events, {tally.simulated_s:.0f} simulated s in {wall_s:.1f} s")
    say(f"{tally.judged_by_all} judged by all clauses; {tally.seeds / max(tally.busy_s, 1e-9):.2f} seeds a second on one core")
    say(f"fault hits: {counts(tally.hits)}\ncoverage goals reached: {counts(tally.sometimes)}\nwitnesses: {counts(tally.witnesses)}")
    say(f"{len(tally.violations)} violations" if tally.violations else "no violation")
    little = "" if campaign.is_enough(tally) else " (expected: few seeds, or fixed options)"
    say(f"coverage goals missed{little}: {', '.join(missed) or 'none'}")
    if out is not None:
        figures = campaign.figures(tally) | {"wall_s": wall_s, "never": missed, "level": campaign.level}
        figures |= {"first_seed": seeds[0] if seeds else 0, "date": f"{datetime.now(UTC):%Y-%m-%d}", "profile": "long", "commit": ""}
        figures = {key: round(value, 1) if isinstance(value, float) else value for key, value in figures.items()}
        write_figures(out, figures | campaign.options() | labels)
    return tally


# --- one seed


class _Lines(logging.Handler):
    """Collects the servers' log with the simulated time and the host."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[tuple[float, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        host = RUNS_ON.get()
        if trio.lowlevel.in_trio_run() and not getattr(host, "dead", False):
            self.lines.append((trio.current_time(), f"{getattr(host, 'name', 'client')}: {self.format(record)}"))


def show(campaign: Campaign[Any, Any], seed: int) -> None:
    """Print the events of a run between the lines of its servers' log."""
    logger = logging.getLogger("trmq")
    log = _Lines()
    plan = campaign.draw(seed)
    say(campaign.describe(plan))
    logger.setLevel(logging.INFO)
    logger.addHandler(log)
    events = []
    try:
        events = [event for event in campaign.play(plan).history.events if not isinstance(event, RecordRead)]
    finally:  # a run that raises an error still shows its log
        logger.removeHandler(log)
        for at, line in sorted([*log.lines, *((getattr(event, "at", 0.0), repr(event)) for event in events)], key=lambda line: line[0]):
            say(f"{at:9.4f} {line}")


# --- the `python -m` commands


def parser_of(module: str, description: str, seeds: int | None = None) -> argparse.ArgumentParser:
    """The options that all commands have. With `seeds`, the default of `--seeds`, also those that choose the seeds."""
    parser = argparse.ArgumentParser(prog=f"python -m trmq_lab.{module}", description=description)
    if seeds is not None:
        parser.add_argument("--seeds", type=int, default=seeds, help="number of seeds")
        parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--out", type=Path, help="write the figures to this file, as JSON")
    parser.add_argument("--commit", default="", help="the commit, written to the file")
    parser.add_argument("--profile", default="long", help="a name for the run, written to the file")
    parser.add_argument("--show", action="store_true", help="print the events of the first seed, and the log of its servers")
    return parser


def command(campaign: Campaign[Any, Any], given: argparse.Namespace, seeds: Sequence[int] | None = None) -> int:
    """Do what the options of `parser_of` say."""
    seeds = range(given.first, given.first + given.seeds) if seeds is None else seeds
    first = getattr(given, "first", 0)
    if given.show:
        show(campaign, first)
    tally = conduct(campaign, seeds, given.jobs, given.out, commit=given.commit, profile=given.profile, first_seed=first)
    return campaign.exit_code(tally)
