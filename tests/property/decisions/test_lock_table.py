"""Hypothesis searches the table of queue locks."""

from __future__ import annotations

from property.decisions.lock_table import LockTable
from trmq_specs.clause import checks


@checks("P-LCK-1", "P-LCK-6")
def test_expired_locks_make_room_and_no_other_lock_is_removed(check_machine, profile):
    check_machine(LockTable, examples=3000 if profile == "long" else 100, steps=6)
