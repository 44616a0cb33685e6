"""Plays many seeds and prints the result."""

from __future__ import annotations

import gc
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import attrs
import trio

from trmq.sim.determinism import RUNS_ON
from trmq_lab.cluster import root
from trmq_lab.coverage_goals import ENOUGH, never
from trmq_lab.elections.plan import draw
from trmq_lab.elections.play import Played, play
from trmq_lab.search import NEVER, VIOLATED, say, seeds_parser, write_figures
from trmq_specs import ELECTIONS
from trmq_specs.clause import Verdict
from trmq_specs.history import RecordRead

FAILED = "a server failed"
LEVEL = "elected-shell"
CLAUSES = (*ELECTIONS, "P-ONCE-1", "P-HEAL-1", "P-HEAL-2", "P-HEAL-4")


@attrs.define
class ElectionTally:
    """The totals of several runs. `violations` has the first witness of each clause in each run."""

    runs: int = 0
    witnesses: Counter[str] = attrs.Factory(Counter)
    sometimes: Counter[str] = attrs.Factory(Counter)
    violations: list[dict[str, Any]] = attrs.Factory(list)

    def add(self, other: ElectionTally) -> None:
        self.runs += other.runs
        self.witnesses.update(other.witnesses)
        self.sometimes.update(other.sometimes)
        self.violations += other.violations


def judge(played: Played, clauses: Iterable[str] = CLAUSES) -> ElectionTally:
    verdict, first = Verdict().judge(played.history, clauses), dict[str, object]()
    for clause, witness in [(FAILED, failure) for failure in played.failures] + [found[:2] for found in verdict.violations]:
        first.setdefault(clause, witness)
    violations = [{"clause": clause, "witness": str(witness)[:500], "plan": played.history.origin} for clause, witness in first.items()]
    return ElectionTally(1, verdict.witnesses, played.sometimes, violations)


def search(seed: int) -> ElectionTally:
    """Play and judge one seed."""
    plan = draw(seed)
    try:
        return judge(play(plan))
    except Exception as error:
        return ElectionTally(1, violations=[{"clause": "the run", "witness": repr(root(error))[:500], "plan": str(plan)}])


def search_all(seeds: Iterable[int], jobs: int) -> Iterator[ElectionTally]:
    if jobs == 1:
        yield from map(search, seeds)
        return
    with ProcessPoolExecutor(jobs, initializer=logging.disable, initargs=(logging.CRITICAL,)) as pool:
        yield from pool.map(search, seeds)


class _Lines(logging.Handler):
    """Collects the servers' log with the simulated time and the host."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[tuple[float, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        host = RUNS_ON.get()
        if trio.lowlevel.in_trio_run() and not getattr(host, "dead", False):
            self.lines.append((trio.current_time(), f"{getattr(host, 'name', 'client')}: {self.format(record)}"))


def show(run: Callable[[], Played]) -> None:
    """Print the events of a run between the lines of its servers' log."""
    logger, log = logging.getLogger("trmq"), _Lines()
    logger.setLevel(logging.INFO)
    logger.addHandler(log)
    events = [event for event in run().history.events if not isinstance(event, RecordRead)]
    for at, line in sorted([*log.lines, *((getattr(event, "at", 0.0), repr(event)) for event in events)], key=lambda line: line[0]):
        say(f"{at:9.4f} {line}")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = seeds_parser("elections", "Strike a group that elects its master at random.", ENOUGH[LEVEL])
    parser.add_argument("--show", action="store_true", help="print the events of the first seed, and the log of its servers")
    given = parser.parse_args(arguments)
    if given.show:
        show(lambda: play(draw(given.first)))
    logging.disable(logging.CRITICAL)
    gc.freeze()  # the modules are most of the objects
    tally, began = ElectionTally(), time.monotonic()
    for found in search_all(range(given.first, given.first + given.seeds), given.jobs):
        tally.add(found)
        for one in found.violations:
            say(f"{one['plan']}: {one['clause']} broken by {one['witness']}")
    say(f"{tally.runs} runs, {len(tally.violations)} violations, {time.monotonic() - began:.0f} s")
    for name, count in [*sorted(tally.sometimes.items()), *((id, tally.witnesses[id]) for id in CLAUSES)]:
        say(f"  {count:7} {name}")
    if missing := never(LEVEL, tally.sometimes) if tally.runs >= ENOUGH[LEVEL] else []:
        say(f"coverage goals missed: {', '.join(missing)}")
    figures = {name: getattr(tally, name) for name in ("sometimes", "witnesses", "violations")}
    write_figures(given, LEVEL, figures | {"seeds": tally.runs, "wall_s": round(time.monotonic() - began, 1)})
    return VIOLATED if tally.violations else NEVER if missing else 0
