"""A state machine as a story for seeded bugs: it gives the histories of its examples to the caller, who judges them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from property.machine import Machine, search
from support.seeded import Bug, Patch
from trmq_specs.clause import Verdict
from trmq_specs.history import History

Story = Callable[[str, bool], Iterator[History]]
BATCH, BATCHES_WITH_A_BUG = 40, 50
BROKEN_STATE = (AssertionError, IndexError, KeyError, ValueError)
"""After a violation, the product may fail on a state that it rules out."""


def searched(machine: type[Machine], steps: int) -> Story:
    """With a bug, the search goes on until the caller has seen enough."""

    def histories(seed: str, with_bug: bool) -> Iterator[History]:
        found: list[History] = []

        class Unjudged(machine):
            def final_verdict(self) -> Verdict:
                return Verdict()

            def teardown(self) -> None:
                hypothesis_dropped_it = not isinstance(sys.exception(), (type(None), *BROKEN_STATE))
                try:
                    super().teardown()
                finally:
                    if not hypothesis_dropped_it:
                        found.append(self.history())

        for batch in range(BATCHES_WITH_A_BUG if with_bug else 1):
            with suppress(*BROKEN_STATE if with_bug else ()):
                search(Unjudged, f"{seed}/{batch}", BATCH, steps=steps, shrink=False)
            yield from found
            found.clear()

    return histories


def broken_by(bug: Bug, scenarios: Mapping[str, Story], patch: Patch) -> set[str]:
    """Plant the bug, and play its story until all its clauses are broken. Returns those that are."""
    verdict = Verdict()
    bug.plant(patch)
    for history in scenarios[bug.stories[0]]("pinned", True):
        if set(verdict.judge(history, bug.clauses).broken()) == set(bug.clauses):
            break
    return set(verdict.broken())
