"""The seeded bugs of the features. `NAME_bugs.py` in this folder has those of `trmq_lab.features.NAME`; `every.py` imports them all."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from chaos.store_faults.mutants import Mutant, Seed
from trmq_lab.features.search import FeatureStory
from trmq_specs.history import History

MUTANTS: dict[str, Mutant] = {}
SCENARIOS: dict[str, Callable[[object, bool], Iterator[History]]] = {}
"""For each seeded bug, the runs that are searched for it."""


def mutant(*kills: str, seeds: Sequence[int] = range(12)) -> Callable[[Seed], Seed]:
    """Register a bug that these clauses catch. The test stops at the first of `seeds` that shows it, so put a good one first."""

    def register(bug: Seed) -> Seed:
        feature = bug.__module__.rpartition(".")[2].removesuffix("_bugs")
        scenario = f"{feature}/{seeds}"  # bugs with the same seeds share the run without a bug
        story = FeatureStory(feature)
        SCENARIOS[scenario] = lambda _seed, _patient: (story.play(story.draw(seed)).history for seed in seeds)
        MUTANTS[bug.__name__] = Mutant(bug.__name__, kills, (scenario,), bug)
        return bug

    return register
