"""Hypothesis searches the rare situations of pops and timers."""

from __future__ import annotations

from property.decisions.pop_troubles import PopTroubles
from property.decisions.timer_troubles import TimerTroubles
from trmq_specs.clause import checks


@checks("P-POP-1", "P-POP-2", "P-POP-3", "P-POP-4", "P-POP-5", "P-POP-7", "P-APP-2")
def test_no_rare_situation_loses_a_popped_message(check_machine, profile):
    check_machine(PopTroubles, examples=3000 if profile == "long" else 80, steps=3)


@checks("P-TMR-1", "P-TMR-2", "P-TMR-3", "P-TMR-4", "P-TMR-5", "P-TMR-6")
def test_no_rare_situation_loses_a_timer(check_machine, profile):
    check_machine(TimerTroubles, examples=3000 if profile == "long" else 60, steps=3)
