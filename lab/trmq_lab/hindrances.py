"""The lasting faults that the steps of a scenario begin and end. A fault without a recorded end would excuse the rest of the run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from trmq_lab.scenario import HINDERS, LINKS, Step
from trmq_specs.history import FaultBegan, FaultEnded

HEALED = frozenset({"cut", "cut-one-way", "part", "slow", "clog"})
"""The verbs that `heal` undoes."""


class Hindrances:
    """`host_of(place)` is the name of a place in the history."""

    def __init__(self, nodes: Iterable[str], host_of: Callable[[str], str] = str) -> None:
        self._nodes = tuple(nodes)
        self._host_of = host_of
        self._until_healed: list[FaultBegan] = []

    def events(self, step: Step, now: float) -> Iterator[FaultBegan | FaultEnded]:
        if step.verb == "heal":
            yield from (FaultEnded(fault.node, fault.why, now) for fault in self._until_healed)
            self._until_healed.clear()
        elif step.verb in HINDERS:
            for place in step.args[: 2 if step.verb in LINKS else 1] or self._nodes:
                fault = FaultBegan(self._host_of(place), step.verb, now)
                yield fault
                if step.verb in HEALED:
                    self._until_healed.append(fault)
                elif step.verb == "reset":  # it takes no time
                    yield FaultEnded(fault.node, fault.why, now)
