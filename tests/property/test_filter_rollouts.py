"""Hypothesis searches rollouts that change the filter of a consumer group."""

from __future__ import annotations

from property.filter_rollouts import FilterRollouts
from trmq_specs.clause import checks


@checks("P-FIL-4")
def test_no_member_passes_over_anothers_messages(check_machine, examples):
    check_machine(FilterRollouts, examples=examples * 3 // 5, steps=12)
