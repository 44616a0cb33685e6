"""Hypothesis searches the controller's rules."""

from __future__ import annotations

import pytest

from property.decisions.controller_drills import ControllerDrills
from property.decisions.controller_rules import ApacheBrokers, TrmqBrokers
from trmq_specs import CONTROLLER
from trmq_specs.clause import checks


@checks(*CONTROLLER)
@pytest.mark.parametrize(("machine", "examples"), [(ApacheBrokers, 120), (TrmqBrokers, 250)], ids=["apache", "trmq"])
def test_the_controller_elects_the_right_broker(check_machine, profile, machine, examples):
    check_machine(machine, examples=20_000 if profile == "long" else examples, steps=30)


@checks("P-CTL-9", "P-CTL-10", "P-CTL-11")
def test_the_controller_doubts_logs_that_it_does_not_know(check_machine, profile):
    check_machine(ControllerDrills, examples=10_000 if profile == "long" else 200, steps=1)
