"""Hypothesis searches the controller's rules."""

from __future__ import annotations

import pytest

from property.decisions.controller_rules import ApacheBrokers, TrmqBrokers
from trmq_specs import CONTROLLER
from trmq_specs.clause import checks


@checks(*CONTROLLER)
@pytest.mark.parametrize(("machine", "examples"), [(ApacheBrokers, 120), (TrmqBrokers, 250)], ids=["apache", "trmq"])
def test_the_controller_elects_the_right_broker(check_machine, profile, machine, examples):
    check_machine(machine, examples=20_000 if profile == "long" else examples, steps=30)
