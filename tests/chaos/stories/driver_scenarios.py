"""Scenarios of single classes: a producer's tries, a consumer's cache, and a broker's decisions about offsets."""

from __future__ import annotations

from collections.abc import Iterator

from chaos.scenarios import scenario
from property.decisions.cache_controls import CacheControls
from property.decisions.offset_copies import OffsetCopies
from property.decisions.offset_situations import OffsetSituations
from property.decisions.tries import Tries
from trmq_specs.history import History

RUNS = range(20)


@scenario
def sends_meet_each_outcome(seed: str, patient: bool) -> Iterator[History]:
    state = Tries()
    for run in RUNS:
        state.run_a_producer(seed=f"{seed}/{run}")
    yield state.history()


@scenario
def a_cache_fills_and_empties(seed: str, patient: bool) -> Iterator[History]:
    state = CacheControls()
    for run in RUNS:
        state.run_a_consumer(seed=f"{seed}/{run}")
    yield state.history()


@scenario
def consumers_return_after_a_loss(seed: str, patient: bool) -> Iterator[History]:
    state = OffsetSituations()
    state.meet_each_situation(seed=seed)
    yield state.history()


@scenario
def a_slave_copies_its_masters_offsets(seed: str, patient: bool) -> Iterator[History]:
    state = OffsetCopies()
    for run in RUNS:
        state.run_a_slave(seed=f"{seed}/{run}")
    yield state.history()
