"""The clauses of locks, transactions, pops and timers hold in each rare situation."""

from __future__ import annotations

import pytest

from property.decisions.checks import Checks
from property.decisions.locks import Locks
from property.decisions.pop_troubles import PopTroubles
from property.decisions.situations import play_situations
from property.decisions.timer_troubles import TimerTroubles
from property.decisions.transactions import Transactions


@pytest.mark.parametrize("machine", [Locks, Transactions, Checks, PopTroubles, TimerTroubles])
def test_no_rare_situation_breaks_a_clause(machine, seed, profile):
    witnesses = play_situations(machine, seed, rounds=40 if profile == "long" else 1)
    assert [id for id in machine.CLAUSES if not witnesses[id]] == []
