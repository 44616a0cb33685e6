"""Hypothesis searches the progress of timers."""

from __future__ import annotations

from property.decisions.timers import Timers
from trmq_specs.clause import checks


@checks("P-TMR-1", "P-TMR-2", "P-TMR-3", "P-TMR-4", "P-TMR-5", "P-TMR-6")
def test_each_timer_comes_once_and_in_time_unless_it_is_recalled(check_machine, profile):
    check_machine(Timers, examples=3000 if profile == "long" else 70, steps=12)
