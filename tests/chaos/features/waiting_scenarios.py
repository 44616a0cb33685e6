"""Scenarios of messages that wait at one broker without faults: open transactions and pending timers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from property.decisions.checks import Checks
from property.decisions.timers import Timers
from simulated.broker.transacting import COMMIT
from trmq_specs.history import History


def transactions_stay_open(seed: str, patient: bool) -> Iterator[History]:
    """One transaction is committed. The others get their checks, with an absence of the producers in between."""
    state = Checks()
    with closing(state):
        state.start(seed=0, times_s=(6, 4), checks_max=3, has_tiny_limits=False, has_key_index=True)
        state.tell_an_outcome(which=2, outcome=COMMIT, intervals=2.6)
        for _ in range(2):
            state.leave_or_return(intervals=6)
    yield state.history()


def transactions_stay_undecided(seed: str, patient: bool) -> Iterator[History]:
    """With default settings, the checks go on while retention removes the log. At last a producer commits."""
    state = Checks()
    with closing(state):
        state.start(seed=0, times_s=(6, 4), checks_max=0, has_tiny_limits=False, has_key_index=True)
        state.stay_undecided_for_long(files_are_deleted=True)
        state.run(state.recover)
    yield state.history()


def timers_are_counted(seed: str, patient: bool) -> Iterator[History]:
    state = Timers()
    with closing(state):
        state.start(seed=0, has_slave=False, skew_ms=0, first_timers=[(9.2, "stays"), (16.0, "is recalled")])
    yield state.history()
