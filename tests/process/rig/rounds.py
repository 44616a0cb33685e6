"""The one loop that strikes real processes. A plan chooses faults and victims, and loads watch each round.

rounds = Rounds(stage, load)
rounds.play((fault, stage.master()) for fault in ("kill", "pause"))
rounds.check()
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from functools import partial
from math import inf
from typing import NamedTuple

from process.rig.faults import FAULTS
from process.rig.nodes import Broker
from process.rig.stage import Stage
from trmq_specs.checker import Report, check
from trmq_specs.clause import Verdict
from trmq_specs.history import Event, FinalRead, History, QueueRead, SendAttempted, TopicDrained


class Strike(NamedTuple):
    number: int
    fault: str
    victim: Broker


class Load:
    """Clients of the cluster, and the checks of what they see."""

    rules: Collection[str] = ()
    """The rules of `trmq_specs.checker` for which its events are complete. Who knows no id of a failed send cannot tell a phantom."""

    def before(self, strike: Strike) -> None:
        """The fault strikes when this returns."""

    def during(self, strike: Strike, state: str) -> None:
        """The fault lasts until this returns."""

    def after(self, strike: Strike) -> None:
        """The fault has healed. Wait until the clients are served again."""

    def check(self) -> None:
        """End the load, and check what no clause states."""

    def events(self) -> Iterable[Event]:
        """What the clients saw, by the stage's clock. It is called after `check`."""
        return ()

    def histories(self) -> Iterable[tuple[History, Collection[str]]]:
        """What applications saw of each topic, and the clauses that judge it. The stage's faults are left out, so they excuse nothing."""
        return ()

    def verdict(self) -> Verdict:
        verdict = Verdict()
        for history, clauses in self.histories():
            before = verdict.witnesses.copy()
            verdict.judge(history, clauses)
            idle = [clause for clause in clauses if verdict.witnesses[clause] == before[clause]]
            verdict.violations += [(clause, "it had nothing to judge", history.origin) for clause in idle]
        return verdict


class Rounds:
    def __init__(self, stage: Stage, *loads: Load) -> None:
        self.stage, self.loads = stage, loads
        self.played: Counter[str] = Counter()

    def play(self, plan: Iterable[tuple[str, Broker]]) -> None:
        """A generator can choose each victim when its round begins."""
        for fault, victim in plan:
            self.played[fault] += 1
            strike = Strike(self.played.total(), fault, victim)
            for load in self.loads:
                load.before(strike)
            FAULTS[fault](self.stage, victim, partial(self._meanwhile, strike))
            for load in self.loads:
                load.after(strike)

    def _meanwhile(self, strike: Strike, state: str) -> None:
        for load in self.loads:
            load.during(strike, state)

    def judge(self, load: Load) -> Report:
        """Judge the history of the faults and of this load."""
        events = sorted([*self.stage.events, *load.events()], key=_place_in_history)
        report = check(History(tuple(events), sync_flush=self.stage.cluster.broker.setting("flushDiskType") == "SYNC_FLUSH"))
        report.violations = [violation for violation in report.violations if violation.rule in load.rules]
        return report

    def check(self) -> None:
        for load in self.loads:
            load.check()
            report = self.judge(load)
            assert not report.violations, report.violations[:5]
            assert all(report.witnesses[rule] for rule in load.rules), f"a rule had nothing to judge: {report.witnesses}"
            verdict = load.verdict()
            assert not verdict.violations, (verdict.broken(), verdict.violations[:5])
        for broker in self.stage.cluster.brokers:
            assert "Traceback" not in broker.output(), broker.output()[-4000:]


def _place_in_history(event: Event) -> tuple[float, bool]:
    """Java's times are whole milliseconds. A send in the millisecond of an answer may have begun before it."""
    at = inf if isinstance(event, QueueRead | FinalRead | TopicDrained) else event.at
    return at, not isinstance(event, SendAttempted)
