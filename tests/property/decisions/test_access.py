"""Hypothesis searches single decisions about access: those of a policy, and those of a broker's gate."""

from __future__ import annotations

from property.decisions.gates import Gates
from property.decisions.policies import Policies
from trmq_specs.clause import checks


@checks("P-ACC-2", "P-ACC-3", "P-ACC-5", "P-ACC-7")
def test_the_best_entry_of_a_policy_decides(check_machine, profile):
    check_machine(Policies, examples=5000 if profile == "long" else 50, steps=4)


@checks("P-ACC-1", "P-ACC-3", "P-ACC-7", "P-ACC-8")
def test_a_gate_serves_a_user_exactly_within_its_rights(check_machine, profile):
    check_machine(Gates, examples=2000 if profile == "long" else 30, steps=5)
