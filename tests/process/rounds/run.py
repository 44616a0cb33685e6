"""Many runs, some at the same time, and the report of all of them."""

from __future__ import annotations

import multiprocessing
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

from interop import jvm
from process.rounds.draw import DEPLOYMENTS, ELSEWHERE, FAULTS, OF_PAIRS, ROUNDS, Plan, draw, may_mount
from process.rounds.process_run import ProcessRun, Round, RunResult
from trmq_lab.scenario import PAIRS
from trmq_specs.checker import CLAUSES

JAVA_TURN = 3
"""In each deployment every third run has the official client in it, if Java is installed."""
RUN_SECONDS_MAX = 300
"""A run that takes longer counts as a hang."""


def play(plan: Plan, folder: Path, *, java: bool = False) -> RunResult:
    """One run from start to end in `folder`, which is its own. `java`: the official client sends, too."""

    async def main() -> RunResult:
        with trio.move_on_after(RUN_SECONDS_MAX):
            return await ProcessRun(plan, folder, java=java).play()
        return RunResult(plan, wrong=[f"a hang: this run was not over after {RUN_SECONDS_MAX} s"])

    return trio.run(main)


def play_in_temp_folder(plan: Plan) -> RunResult:
    """Play in a folder that is kept if something went wrong."""
    folder = Path(tempfile.mkdtemp(prefix="trmq-real-"))
    java = plan.seed // len(DEPLOYMENTS) % JAVA_TURN == 1 and jvm.available()
    result = play(plan, folder / "run", java=java)
    if result.wrong:
        result.wrong.append(f"kept: {folder}")
    else:
        shutil.rmtree(folder, ignore_errors=True)
    return result


def run(rounds: int, first: int, jobs: int, say: Callable[[str], None]) -> tuple[list[RunResult], float]:
    """`rounds` rounds in runs from seed `first` on; also returns the elapsed seconds."""
    mounts = may_mount()
    if jvm.available():
        jvm.classes()  # once, before runs wait for it
    plans = [draw(seed, mounts=mounts) for seed in range(first, first + -(-rounds // ROUNDS))]
    begin, result = time.monotonic(), []
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        for one in pool.map(play_in_temp_folder, plans):
            result.append(one)
            say(line(one))
    return result, time.monotonic() - begin


def line(result: RunResult) -> str:
    gap = max((r.longest_gap_s for r in result.rounds), default=0.0)
    text = (
        f"{result.plan}: {result.acks} SEND_OK, {result.lost} lost, {result.given} given, longest gap {gap:.1f} s, {result.seconds:.0f} s"
    )
    if result.java_statuses:
        text += f"; the official client: {dict(result.java_statuses)}"
    return "\n".join([text, *(f"  WRONG: {wrong}" for wrong in result.wrong)])


def report(runs: Sequence[RunResult], seconds: float, first: int) -> dict[str, Any]:
    cells: dict[str, dict[str, Any]] = {}
    for result in runs:
        for each in result.rounds:
            _add(cells, result, each)
    witnesses: Counter[str] = Counter()
    statuses: Counter[str] = Counter()
    for result in runs:
        statuses.update(result.statuses)
        for rule, count in result.witnesses.items():
            witnesses[CLAUSES[rule]] += count
    rounds = [each for result in runs for each in result.rounds]
    return {
        "level": "L4",
        "profile": "long",
        "commit": _commit(),
        "date": datetime.now(UTC).strftime("%Y-%m-%d"),
        "first_seed": first,
        "seeds": len(runs),
        "rounds": len(rounds),
        "events": sum(result.events for result in runs),
        "simulated_s": 0,
        "wall_s": round(seconds, 1),
        "acks": sum(result.acks for result in runs),
        "lost": sum(result.lost for result in runs),
        "given": sum(result.given for result in runs),
        "statuses": dict(statuses),
        "java": dict(sum((result.java_statuses for result in runs), Counter())),
        "longest_gap_s": round(max((each.longest_gap_s for each in rounds), default=0.0), 2),
        "longest_send_s": round(max((result.longest_send_s for result in runs), default=0.0), 2),
        "cells": cells,
        "elsewhere": ELSEWHERE | _unmounted(cells),
        "witnesses": dict(witnesses),
        "sometimes": _sometimes(runs),
        "violations": [f"{result.plan}: {wrong}" for result in runs for wrong in result.wrong],
    }


def _add(cells: dict[str, dict[str, Any]], result: RunResult, one: Round) -> None:
    empty = {"runs": 0, "hits": 0, "acks": 0, "lost": 0, "longest_gap_s": 0.0}
    cell = cells.setdefault(f"{result.plan.mode}|{result.plan.flush}|{one.fault}", empty)
    cell["runs"] += 1
    cell["hits"] += one.hit
    cell["acks"] += one.acks
    cell["lost"] += result.lost
    cell["longest_gap_s"] = round(max(cell["longest_gap_s"], one.longest_gap_s), 2)


def _unmounted(cells: dict[str, Any]) -> dict[str, str]:
    drawn = any(cell.endswith("|disk-full") for cell in cells)
    return {} if drawn or may_mount() else {"disk-full": "needs a file system of its own, and only root may mount one"}


def _sometimes(runs: Sequence[RunResult]) -> dict[str, int]:
    """Coverage goals: situations that at least one of many runs must reach."""
    rounds = [each for result in runs for each in result.rounds]
    return {
        "a fault struck while a send was on its way": sum(each.hit for each in rounds),
        "a send was refused for certain": sum(result.statuses.get("FAILED", 0) for result in runs),
        "a send ended without an answer": sum(result.statuses.get("UNKNOWN", 0) for result in runs),
        "a slave was too late": sum(result.statuses.get("FLUSH_SLAVE_TIMEOUT", 0) for result in runs),
        "there was no slave": sum(result.statuses.get("SLAVE_NOT_AVAILABLE", 0) for result in runs),
    }


def missing(found: dict[str, Any]) -> list[str]:
    """Cells that ought to have rounds and have none."""
    possible = [fault for fault in FAULTS if fault not in found["elsewhere"]]
    return [
        f"{mode}|{flush}|{fault}"
        for mode, flush in DEPLOYMENTS
        for fault in possible
        if (mode in PAIRS or fault not in OF_PAIRS) and f"{mode}|{flush}|{fault}" not in found["cells"]
    ]


def _commit() -> str:
    done = subprocess.run(["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, cwd=Path(__file__).parent)
    return done.stdout.strip() or "unknown"


def sentences(found: dict[str, Any]) -> str:
    return (
        f"{found['rounds']} rounds in {found['seeds']} runs from seed {found['first_seed']}: "
        f"{found['acks']} SEND_OK, {found['lost']} lost, {found['given']} given, "
        f"{len(found['violations'])} violations; longest gap {found['longest_gap_s']} s, longest send "
        f"{found['longest_send_s']} s; {found['wall_s']} s in all; cells without a round: {', '.join(missing(found)) or 'none'}"
    )
