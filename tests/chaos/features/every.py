"""The seeded bugs of the features, and the runs that are searched for them. `NAME_bugs.py` has those of `trmq_lab.features.NAME`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import attrs

from chaos.features.rollout_scenarios import a_filter_changes
from chaos.features.waiting_scenarios import timers_are_counted, transactions_stay_open, transactions_stay_undecided
from support.seeded import Bug, load_bugs
from trmq_lab.features.search import FeatureStory
from trmq_specs.history import History

SEEDS = range(12)
"""For a bug that names none."""
WRITTEN = {story.__name__: story for story in (transactions_stay_open, transactions_stay_undecided, timers_are_counted, a_filter_changes)}
"""The stories that a bug may name. A bug that names none gets random runs of its feature."""


def _feature_of(bug: Bug) -> str:
    return bug.module.rpartition(".")[2].removesuffix("_bugs")


def _with_story(bug: Bug) -> Bug:
    """Bugs with the same seeds get the same story, so that they share its run without a bug."""
    if bug.stories:
        return bug
    seeds = bug.seeds or SEEDS
    return attrs.evolve(bug, seeds=seeds, stories=(f"{_feature_of(bug)}/{seeds}",))


def _histories(bug: Bug, _seed: object, _patient: bool) -> Iterator[History]:
    story = FeatureStory(_feature_of(bug))
    return (story.play(story.draw(seed)).history for seed in bug.seeds)


BUGS = {name: _with_story(bug) for name, bug in load_bugs("chaos.features").items()}
SCENARIOS = {bug.stories[0]: partial(_histories, bug) for bug in BUGS.values() if bug.stories[0] not in WRITTEN} | WRITTEN
