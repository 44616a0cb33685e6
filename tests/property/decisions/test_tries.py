"""Hypothesis searches a producer's decisions about the tries of a send."""

from __future__ import annotations

from property.decisions.tries import Tries
from trmq_specs.clause import checks


@checks("P-Q-1", "P-Q-4", "P-Q-5")
def test_a_send_has_its_tries_at_the_best_brokers(check_machine, profile):
    check_machine(Tries, examples=5000 if profile == "long" else 50, steps=4)
