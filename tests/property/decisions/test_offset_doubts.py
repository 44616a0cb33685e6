"""Hypothesis searches the brokers' decisions about consumers' offsets."""

from __future__ import annotations

from property.decisions.offsets import Offsets
from trmq_specs.clause import checks


@checks("P-ALO-1", "P-DAY-1", "P-DAY-3", "P-HEAL-3")
def test_a_consumer_is_moved_back_after_a_loss_and_only_then(check_machine, profile):
    check_machine(Offsets, examples=3000 if profile == "long" else 50, steps=10)
