"""Hypothesis searches the times and the number of a transaction's checks."""

from __future__ import annotations

from property.decisions.checks import Checks
from trmq_specs.clause import checks


@checks("P-TXN-1", "P-TXN-2", "P-TXN-3", "P-TXN-5", "P-TXN-6", "P-TXN-7")
def test_an_open_transaction_gets_its_checks_in_time(check_machine, profile):
    check_machine(Checks, examples=3000 if profile == "long" else 30, steps=12)
