"""Plays many programs at once, tells the differences that repeat from those that do not, and shrinks them."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import attrs

from support.waiting import wait_until

from .excuses import Difference, excuse_for
from .play import Play
from .programs import RESTARTS, Program, shorter
from .sides import Stage

AT_ONCE = 40
RESTART_BATCH = 100
"""So many programs share one restart."""
REPLAYS = 2
UNSTEADY_FEW, UNSTEADY_SHARE = 4, 0.03
"""More unsteady programs fail a run, because they could hide a defect that shows only now and then."""


@attrs.define
class Outcome:
    """By deployment: its unlisted difference, or the row of the table that excuses it."""

    program: Program
    differences: dict[str, Difference] = attrs.Factory(dict)
    excused: dict[str, str] = attrs.Factory(dict)


def compare(stage: Stage, program: Program, restart: Callable[[], None] = lambda: None) -> Outcome:
    """A deployment is compared until its first difference. After that, the two sides are in different states."""
    outcome, compared = Outcome(program), {at: side.name for at, side in enumerate(stage.sides) if at}
    with closing(Play(stage, program, restart).steps()) as steps:
        for step, answers in steps:
            for at, name in list(compared.items()):
                if answers[at] == answers[0]:
                    continue
                difference = Difference(program._replace(steps=program.steps[: step + 1]), answers[0], answers[at])
                if excuse := excuse_for(difference):
                    outcome.excused[name] = excuse.row
                else:
                    outcome.differences[name] = difference
                del compared[at]
            if not compared:
                break
    return outcome


def warm_up(stage: Stage, clients: Sequence[str]) -> None:
    """The first requests of a cold JVM can take more than the 3 s that the clients allow."""

    def works(client: str) -> bool:
        program = Program.parse(f"{client}: topic 1; send sync 0 1 A")
        *_, (_, sent) = Play(stage, program, lambda: None).steps()
        return all(ends != {"0": 0} and isinstance(ends, dict) for *_, ends in sent)

    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda client: wait_until(lambda: works(client), f"{client} sends at each side", 180), clients))


def play_all(stage: Stage, programs: Sequence[Program]) -> list[Outcome]:
    """In the order of `programs`. No other program runs during a restart."""
    outcomes: dict[int, Outcome] = {}
    for restart in ("", *RESTARTS):
        chosen = [at for at, program in enumerate(programs) if program.restart == restart]
        if not restart:
            with ThreadPoolExecutor(AT_ONCE) as threads:
                outcomes |= zip(chosen, threads.map(lambda at: compare(stage, programs[at]), chosen), strict=True)
            continue
        for first in range(0, len(chosen), RESTART_BATCH):
            batch = chosen[first : first + RESTART_BATCH]
            outcomes |= zip(batch, _play_around_a_restart(stage, [programs[at] for at in batch]), strict=True)
    return [outcomes[at] for at in range(len(programs))]


def _play_around_a_restart(stage: Stage, programs: list[Program]) -> list[Outcome]:
    """The servers restart when each program has come to its restart, or has ended before it."""
    barrier = threading.Barrier(len(programs), lambda: stage.restart(programs[0].restart.split()[1]))
    places = threading.Semaphore(AT_ONCE)

    def play(program: Program) -> Outcome:
        has_arrived = False

        def arrive() -> None:
            nonlocal has_arrived
            has_arrived = True
            places.release()
            barrier.wait()

        places.acquire()
        try:
            return compare(stage, program, arrive)
        finally:
            if not has_arrived:
                arrive()

    with ThreadPoolExecutor(len(programs)) as threads:
        return list(threads.map(play, programs))


@attrs.define
class Report:
    """`counts` is by client, deployment and verdict. A program is unsteady if its difference did not come again in each replay."""

    counts: Counter[tuple[str, str, str]] = attrs.Factory(Counter)
    rows: Counter[str] = attrs.Factory(Counter)
    different: list[tuple[str, Difference]] = attrs.Factory(list)
    unsteady: list[tuple[str, Difference]] = attrs.Factory(list)

    def __add__(self, other: Report) -> Report:
        return Report(self.counts + other.counts, self.rows + other.rows, self.different + other.different, self.unsteady + other.unsteady)

    @property
    def passes(self) -> bool:
        return not self.different and len(self.unsteady) <= UNSTEADY_FEW + UNSTEADY_SHARE * self.counts.total()

    def __str__(self) -> str:
        verdicts = "same", "listed", "unsteady", "different"
        lines = [f"{'client':8}{'against':8}" + "".join(f"{verdict:>10}" for verdict in verdicts)]
        for client, side in sorted({key[:2] for key in self.counts}):
            lines.append(f"{client:8}{side:8}" + "".join(f"{self.counts[client, side, verdict]:10}" for verdict in verdicts))
        lines += [f"listed, {count} times: {row}" for row, count in self.rows.most_common()]
        return "\n".join([*lines, *_listed("unsteady", self.unsteady), *_listed("DIFFERENT", self.different)])


def _listed(verdict: str, found: list[tuple[str, Difference]]) -> list[str]:
    sides = defaultdict(list)
    for side, difference in found:
        sides[str(difference)].append(side)
    return [f"{verdict} at {', '.join(names)}: {text}" for text, names in sides.items()]


def judge(stage: Stage, programs: Sequence[Program], report: Report, shrinks: int = 0) -> list[Outcome]:
    """Adds the programs to the report, and shrinks so many of their differences. The outcomes keep only the steady ones."""
    outcomes = play_all(stage, programs)
    suspects = list({difference.program: None for outcome in outcomes for difference in outcome.differences.values()})
    replays = play_all(stage, suspects * REPLAYS)
    found = []
    for outcome in outcomes:
        for side in stage.sides[1:]:
            verdict = "same"
            if difference := outcome.differences.get(side.name):
                repeats = all(replay.differences.get(side.name) == difference for replay in replays if replay.program == difference.program)
                (found if repeats else report.unsteady).append((side.name, difference))
                verdict = "different" if repeats else "unsteady"
                if not repeats:
                    del outcome.differences[side.name]
            elif row := outcome.excused.get(side.name):
                verdict = "listed"
                report.rows[row] += 1
            report.counts[outcome.program.client, side.name, verdict] += 1
    report.different += shrink(stage, found[:shrinks]) + found[shrinks:]
    return outcomes


def shrink(stage: Stage, found: list[tuple[str, Difference]]) -> list[tuple[str, Difference]]:
    """Drops steps while the last one still has an unlisted difference. All candidates of a turn are played at once, each twice."""
    found, shrinking = list(found), set(range(len(found)))
    while shrinking:
        candidates = {at: list(shorter(found[at][1].program)) for at in shrinking}
        played = play_all(stage, list({program: None for programs in candidates.values() for program in programs}) * 2)
        for at, programs in candidates.items():
            side = found[at][0]
            pairs = {program: [one.differences.get(side) for one in played if one.program == program] for program in programs}
            better = [first for program, (first, second) in pairs.items() if first and first == second and first.program == program]
            if better:
                found[at] = side, better[0]
            else:
                shrinking.remove(at)
    return found
