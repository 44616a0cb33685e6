"""Judges a run by the clauses and the history checker: in detail for one scenario (`judge`), as counts for a search (`summarize`)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Literal

import attrs

from trmq_lab import cluster_sim
from trmq_lab.event_sim.play import play as play_events
from trmq_lab.run import ScenarioRun
from trmq_lab.scenario import Scenario
from trmq_specs import CLUSTER
from trmq_specs.checker import CLAUSES, Report, check
from trmq_specs.clause import Verdict
from trmq_specs.history import TopicDeleted

Level = Literal["cores", "shell"]
LEVELS: tuple[Level, ...] = ("cores", "shell")
Play = Callable[[Scenario], ScenarioRun]
CORES: tuple[str, ...] = (
    *(f"P-ACK-{n}" for n in (*range(1, 12), "R1")),
    *(f"P-HA-{n}" for n in (1, 2, 3, 4, 5, 6, 8, 9)),
    "P-LOSS-1",
    "P-LOSS-2",
    "P-DUP-1",
    "P-DUP-2",
    "P-Q-1",
    "P-Q-2",
    "P-Q-3",
)
"""The clauses that the event simulator has events for. Routes, reads from slaves and tables need the cluster simulator."""
ALWAYS: tuple[str, ...] = ("P-LOSS-1", "P-LOSS-2", "P-ACK-1", "P-DUP-1", "P-HA-1")
"""The clauses that judge every seed, also with `search --every`."""
ARRIVAL: tuple[str, ...] = ("P-ALO-3", "P-ALO-4")
"""The clauses that allow for a deleted topic."""
TIMING: frozenset[str] = frozenset({"P-DLY-2", "P-RTY-1", "P-RTY-3", "P-DUP-4"})
"""These count and time redeliveries, and do not allow for the power cuts and wrong clocks of a busy scenario."""
CRASH = "CRASH"
"""Replaces the clause id when a program raised an unexpected error."""


@attrs.frozen
class Judged:
    """A scenario with its run and verdict. If a program crashed, `run` is None and `error` is set."""

    scenario: Scenario
    run: ScenarioRun | None
    verdict: Verdict
    report: Report
    error: Exception | None = None

    def broken(self) -> list[str]:
        """Ids of the clauses that were broken, each once; `CRASH` alone when a program crashed."""
        if self.error is not None:
            return [CRASH]
        return sorted({*self.verdict.broken(), *(violation.clause for violation in self.report.violations)})

    def witnesses(self) -> dict[str, int]:
        """Clause id -> how often the clause, or its rule in the history checker, applied."""
        counts = {id: self.verdict.witnesses[id] for id in CLUSTER}
        for rule, id in CLAUSES.items():
            counts[id] = max(counts.get(id, 0), self.report.witnesses[rule])
        return counts

    def violations(self) -> list[tuple[str, Any]]:
        """Clause id and witness of each violation."""
        found: list[tuple[str, Any]] = [(id, witness) for id, witness, _ in self.verdict.violations]
        known = {id for id, _ in found}
        found += [(violation.clause, violation.witness) for violation in self.report.violations if violation.clause not in known]
        return found if self.error is None else [(CRASH, f"{type(self.error).__name__}: {self.error}")]


def player(level: Level) -> Play:
    """The `play` function of this level's simulator."""
    return play_events if level == "cores" else cluster_sim.play


def judge(scenario: Scenario, play: Play) -> Judged:
    """Play a scenario and judge its history. An error of a program becomes part of the result."""
    try:
        run = play(scenario)
    except Exception as error:
        return Judged(scenario, None, Verdict(), Report(), error)
    return Judged(scenario, run, *_findings(run, CLUSTER))


def _findings(run: ScenarioRun, ids: tuple[str, ...]) -> tuple[Verdict, Report]:
    """The history checker leaves out a busy run, which has delayed messages and retries."""
    if not run.scenario.is_busy:
        return Verdict().judge(run.history, ids), check(run.history)
    has_deleted = any(isinstance(event, TopicDeleted) for event in run.history.events)
    return Verdict().judge(run.history, ARRIVAL if has_deleted else [id for id in ids if id not in TIMING]), Report()


def breaks(ids: list[str], play: Play) -> Callable[[Scenario], bool]:
    """Whether a scenario breaks (at least) the first of these clauses."""
    return lambda scenario: ids[0] in judge(scenario, play).broken()


@attrs.define
class RunSummary:
    """The witnesses of one run per clause and checker rule, and its violations as (id, witness)."""

    witnesses: Counter[str]
    violations: list[tuple[str, str]]
    lost: int


def summarize(run: ScenarioRun, ids: tuple[str, ...] = CORES) -> RunSummary:
    """Judge a run by these clauses and by the history checker."""
    verdict, report = _findings(run, ids)
    witnesses = verdict.witnesses
    witnesses.update({f"check {rule}": count for rule, count in report.witnesses.items() if count})
    violations = [(id, str(witness)) for id, witness, _ in verdict.violations]
    violations += [(f"{found.clause} ({found.rule})", found.witness) for found in report.violations]
    return RunSummary(witnesses, violations, report.lost)
