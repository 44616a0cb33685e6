"""Translates the steps of a group that votes into actions of `specs/tla/elections/Vote.tla`. TLC checks them with `VoteTrace.tla`.

The translation decides nothing about safety. It divides a step into the model's smaller ones, and drops the reports that no master counts
any more. The model has no fault that takes records, so a trace ends at the first one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from trmq_lab.election_sim.steps import Step
from trmq_lab.election_sim.store import SIZE


class Act(NamedTuple):
    """A step of `VoteTrace.tla`. `end` counts records."""

    action: str
    broker: str
    other: str = ""
    term: int = 0
    end: int = 0


@dataclass
class _Broker:
    """A broker's state in the model. Its term can be behind the real one: only a step shows that a broker has learnt a term."""

    role: str = "slave"
    term: int = 0
    epoch: int = 0
    records: int = 0


class _Translation:
    def __init__(self, names: Iterable[str]) -> None:
        self._brokers = {name: _Broker() for name in names}
        self._grants: set[tuple[str, str, int]] = set()

    def acts(self, step: Step) -> Iterator[Act]:
        broker = self._brokers[step.broker]
        act = Act(step.action, step.broker, step.other, step.term, step.end // SIZE)
        match step.action:
            case "campaign":
                yield from self._campaign(broker, act)
            case "grant":
                yield from self._grant(broker, act)
            case "join":
                yield self._join(broker, act)
            case "win":
                broker.role = "master"
                broker.epoch = act.term
                yield act
            case "write" | "copy":
                yield from (act._replace(end=end) for end in range(broker.records + 1, act.end))
                yield act
                broker.records = act.end
            case "report":
                if self._has_role(act.other, "master", act.term):
                    yield act
            case _:
                yield act

    def _has_role(self, name: str, role: str, term: int) -> bool:
        return (self._brokers[name].role, self._brokers[name].term) == (role, term)

    def _campaign(self, broker: _Broker, act: Act) -> Iterator[Act]:
        if broker.role == "master":
            yield Act("restart", act.broker)
        # In the model, a campaign raises the term by one. So a broker that has skipped terms campaigns in each of them.
        yield from (act._replace(term=skipped) for skipped in range(broker.term + 1, act.term))
        yield act
        broker.role = "candidate"
        broker.term = act.term

    def _grant(self, broker: _Broker, act: Act) -> Iterator[Act]:
        vote = act.broker, act.other, act.term
        if vote in self._grants:  # the answer to a repeated request
            return
        self._grants.add(vote)
        broker.role = "slave"
        broker.term = act.term
        yield act if self._has_role(act.other, "candidate", act.term) else act._replace(action="late")

    def _join(self, broker: _Broker, act: Act) -> Act:
        if broker.epoch == act.term:  # a further connection to the same master must not change the log
            return act._replace(action="stay")
        broker.epoch = act.term
        broker.records = act.end
        if broker.term <= act.term:
            broker.role = "slave"
            broker.term = act.term
        return act


def trace_of(brokers: Sequence[str], steps: Iterable[Step]) -> list[Act]:
    translation = _Translation(brokers)
    in_order = sorted(steps, key=lambda step: step.event)
    return [act for step in takewhile(lambda step: step.action != "lose", in_order) for act in translation.acts(step)]


def runs_module(traces: Iterable[Sequence[Act]]) -> str:
    """The text of the module `VoteRuns`."""
    runs = (", ".join('<<"{}", "{}", "{}", {}, {}>>'.format(*act) for act in trace) for trace in traces)
    return "---- MODULE VoteRuns ----\nRuns == <<\n" + ",\n".join(f"<<{run}>>" for run in runs) + "\n>>\n====\n"


def config(brokers: Sequence[str]) -> str:
    """TLC's configuration for `VoteTrace.tla`. It also checks the model's invariants in each state of the runs."""
    names = ", ".join(f'"{name}"' for name in brokers)
    return f"""
        INIT TraceInit
        NEXT TraceNext
        CONSTANTS Brokers = {{{names}}} MaxEpoch = 1000000 MaxRecords = 1000000 OwnRecord = TRUE DurableVote = TRUE
        INVARIANTS PrintsRejections OneMaster LogsMatch NoLoss
    """
