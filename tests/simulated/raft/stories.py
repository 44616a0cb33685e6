"""The storms in which the clauses about Raft catch their seeded bugs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from simulated.raft.storm import Storm
from support.seeded import load_bugs
from trmq_specs.history import History

BUGS = {name: bug for name, bug in load_bugs("simulated.raft").items() if bug.stories}
SEEDS = [story.removeprefix("storm/") for bug in BUGS.values() for story in bug.stories]


def _histories(new_storm: Callable[[], Storm], _seed: str, with_bug: bool) -> Iterator[History]:
    """After a violation, a member may fail on a state that Raft rules out."""
    storm = new_storm()
    try:
        storm.run()
    except (AssertionError, IndexError):
        if not with_bug:
            raise
    yield storm.history()


SCENARIOS = {f"storm/{number}": partial(_histories, partial(Storm, int(number))) for number in SEEDS if number.isdigit()}
SCENARIOS["storm/single_entries"] = partial(_histories, partial(Storm, 0, entries_max=1))
