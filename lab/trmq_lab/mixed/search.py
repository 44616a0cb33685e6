"""Searches with fresh seeds for a given time, and replays or shortens one example. Exit code 1: an example failed."""

from __future__ import annotations

import argparse
import gc
import logging
import multiprocessing
import random
import resource
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import count, islice, product
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess

import attrs

from trmq_lab.campaign import VIOLATED, Tally, say, show
from trmq_lab.features.search import features
from trmq_lab.mixed.example import Choices, Example
from trmq_lab.mixed.play import Mixed
from trmq_lab.reports import records
from trmq_lab.reports.mixed_cells import empty_cells, table
from trmq_lab.testbed.table import FAULTS

COMMAND = "python -m trmq_lab.mixed"
CPU_S_MAX = 600
"""Of one example. A server that spins would never let the simulated time advance."""
CANDIDATES = 200
NARROWING = ("workloads", "faults", "modes")


def seeds_from(first: int, campaign: Mixed, tally: Tally) -> Iterator[int]:
    """While the table has empty cells, every second seed is the next one whose example may fill one."""
    seeds = count(first)
    while True:
        yield next(seeds)
        empty = set() if campaign.choices.always else empty_cells(tally.cells)
        for seed in islice(seeds, CANDIDATES if empty else 0):
            example = campaign.draw(seed)
            if empty.intersection(product(example.setup.workloads, [step.fault for step in example.steps])):
                yield seed
                break


def _play(campaign: Mixed, seed: int, result: Connection) -> None:
    if sys.platform != "win32":
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
    logging.disable(logging.CRITICAL)
    gc.freeze()
    gc.set_threshold(20_000)
    result.send(campaign.search([seed]))


def results(campaign: Mixed, seeds: Iterator[int], jobs: int, seconds: float) -> Iterator[tuple[int, Tally]]:
    """Each example has its own process, so none can spoil the next. Those that have begun in time are played to their end."""
    if sys.platform == "win32":
        raise NotImplementedError("the search needs fork, which Windows lacks")
    deadline = time.monotonic() + seconds
    context = multiprocessing.get_context("fork")
    playing: dict[Connection, tuple[int, BaseProcess]] = {}
    while True:
        for seed in islice(seeds, jobs - len(playing) if time.monotonic() < deadline else 0):
            receiver, sender = context.Pipe(duplex=False)
            playing[receiver] = seed, context.Process(target=_play, args=(campaign, seed, sender), daemon=True)
            playing[receiver][1].start()
            sender.close()
        if not playing:
            return
        wait(list(playing))
        for receiver in [one for one in playing if one.poll()]:
            seed, process = playing.pop(receiver)
            with receiver:
                try:
                    tally = receiver.recv()
                except EOFError:
                    witness = f"its process died, or used {CPU_S_MAX} s of CPU"
                    tally = Tally(seeds=1, violations=[{"clause": "no result", "witness": witness, "seed": seed}])
            process.join()
            yield seed, tally


def search(campaign: Mixed, first: int, jobs: int, seconds: float, command: str = COMMAND) -> Tally:
    """Prints each failure at once, and the table in the end. `command` has the options of the campaign."""
    tally = Tally()
    said_at = time.monotonic()
    say(f"searching from seed {first} for {seconds / 60:g} minutes in {jobs} processes")
    try:
        for seed, part in results(campaign, seeds_from(first, campaign, tally), jobs, seconds):
            tally.merge(part)
            for found in part.violations:
                say(f"VIOLATION of {found['clause']}: {found['witness']}")
            if part.violations:
                say(f"    {campaign.draw(seed).setup}\n    replay it ({part.busy_s:.0f} s): {command} --seed {seed}")
            if time.monotonic() >= said_at + 60:
                said_at = time.monotonic()
                say(f"{tally.seeds} examples, {len(tally.violations)} violations, {len(empty_cells(tally.cells))} empty cells")
    except KeyboardInterrupt:
        say("interrupted")
    say("\n".join(table(tally.cells)))
    clauses = {id for name in campaign.choices.workloads for id in features()[name].clauses}
    say(f"clauses without a witness: {', '.join(sorted(clauses - set(tally.witnesses))) or 'none'}")
    say(f"{tally.seeds} examples, {tally.simulated_s:.0f} simulated s, {tally.busy_s:.0f} s of CPU, {len(tally.violations)} violations")
    return tally


def _simpler(example: Example) -> Iterator[Example]:
    """The cheapest to play come first."""
    setup = example.setup
    steps = example.steps
    for name in setup.workloads if len(setup.workloads) > 1 else ():
        yield Example(attrs.evolve(setup, workloads=tuple(other for other in setup.workloads if other != name)), steps)
    for size in sorted({len(steps), len(steps) // 2, 1} - {0}, reverse=True):
        for start in reversed(range(0, len(steps), size)):
            yield Example(setup, steps[:start] + steps[start + size :])


def shrink(example: Example, clause: str) -> Example:
    """Remove workloads and steps while the example fails in the same way."""
    for simpler in _simpler(example):
        if any(found["clause"] == clause for found in Mixed(only=simpler).search([0]).violations):
            return shrink(simpler, clause)
    return example


def replay(campaign: Mixed, seed: int, *, shrinks: bool) -> int:
    logging.disable(logging.CRITICAL)
    example = campaign.draw(seed)
    violations = campaign.search([seed]).violations
    for found in violations:
        say(f"VIOLATION of {found['clause']}: {found['witness']}")
    say(str(shrink(example, violations[0]["clause"]) if shrinks and violations else example))
    return VIOLATED if violations else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=COMMAND, description="Let each workload meet each fault, with fresh seeds.")
    parser.add_argument("--minutes", type=float, default=10, help="begin examples for this long (default: 10)")
    parser.add_argument("--jobs", type=int, default=multiprocessing.cpu_count(), help="processes (default: one for each core)")
    parser.add_argument("--first", type=int, default=random.randrange(10**9), help="the first seed (default: a fresh one)")
    for name in NARROWING:
        known = list(dict.fromkeys(getattr(Choices(), name)))
        parser.add_argument(f"--{name}", nargs="+", choices=known, metavar="NAME", help=f"only some of: {', '.join(known)}")
    parser.add_argument("--always", nargs="+", choices=list(FAULTS), metavar="FAULT", help="give each example these faults")
    parser.add_argument("--record", action="store_true", help=f"write the figures to {records.FOLDER} and {records.PAGE}")
    parser.add_argument("--renew", nargs="*", choices=list(records.CAMPAIGNS), help="then record these other campaigns again, or all")
    parser.add_argument("--seed", type=int, help="replay one example, and print it as a test")
    parser.add_argument("--shrink", action="store_true", help="with --seed: remove workloads and steps while it still fails")
    parser.add_argument("--show", action="store_true", help="with --seed: print its events and the servers' log, and judge nothing")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _parser()
    given = parser.parse_args(arguments)
    narrowed = {name: getattr(given, name) for name in (*NARROWING, "always") if getattr(given, name)}
    campaign = Mixed(Choices(**narrowed))
    writes = given.record or given.renew is not None
    if given.jobs < 1 or not given.minutes >= 0:
        parser.error("--jobs must be at least 1, and --minutes at least 0")
    if given.seed is None and (given.show or given.shrink):
        parser.error("--show and --shrink need the --seed of an example")
    if given.record and (narrowed or not given.minutes):
        parser.error("--record needs some minutes, and all workloads, faults and modes")
    if given.show:
        show(campaign, given.seed)
        return 0
    if given.seed is not None:
        return replay(campaign, given.seed, shrinks=given.shrink)
    command = " ".join([COMMAND, *(f"--{name} {' '.join(values)}" for name, values in narrowed.items())])
    began = time.monotonic()
    commit = records.commit() if writes else ""
    tally = search(campaign, given.first, given.jobs, 60 * given.minutes, command) if given.minutes else Tally()
    if given.record:
        records.write_mixed(campaign.figures(tally), given.first, time.monotonic() - began, commit)
    for name in () if given.renew is None else given.renew or records.CAMPAIGNS:
        tally.violations += records.renew(name, given.first, given.jobs, commit).violations
    return VIOLATED if tally.violations else 0
