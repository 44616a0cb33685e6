"""A machine whose examples are short drills. Hypothesis draws only a seed, because its own steps would cost more than the drills."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import ClassVar

from hypothesis.stateful import rule

from property.machine import SEEDS, Machine, held
from trmq_specs.clause import Verdict
from trmq_specs.history import History

Drill = Callable[[Random], Iterable[object]]
"""Builds its own objects, draws its settings from the dice, and yields the events that it observes."""


def clauses_of(*tables):
    return tuple(dict.fromkeys(id for table in tables for clauses in table.values() for id in clauses))


class Drilled(Machine):
    """Each step plays all `DRILLS` once, and the clauses judge each alone. One step for each example is enough."""

    DRILLS: ClassVar[tuple[Drill, ...]]
    SYNC_FLUSH: ClassVar[bool] = False
    """The flush mode, for the clauses about a store."""
    ALWAYS = {}
    IN_THE_END = {}

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.verdict = Verdict()

    @rule(seed=SEEDS)
    def play(self, seed):
        """An error ends only its drill. It is raised unless a clause is broken, because that says more about its cause."""
        errors = []
        for number, drill in enumerate(self.DRILLS):
            events = []
            try:
                for event in drill(Random(f"{seed}/{number}")):
                    events.append(event)
            except Exception as error:
                errors.append(error)
            self.verdict.judge(History(tuple(events), sync_flush=self.SYNC_FLUSH), self.CLAUSES)
        held(self.verdict)
        if errors:
            raise errors[0]

    @classmethod
    def story(cls, seed, with_bug):
        """Yield the history of each drill, for a caller that judges them. With a seeded bug, there are more of them."""
        for example in range(40 if with_bug else 4):
            for number, drill in enumerate(cls.DRILLS):
                yield History(tuple(drill(Random(f"{seed}/{example}/{number}"))), sync_flush=cls.SYNC_FLUSH)

    def heal(self):
        """Each drill has ended its own faults."""

    def final_verdict(self):
        return self.verdict
