"""Hypothesis searches a consumer's progress in one queue."""

from __future__ import annotations

from property.decisions.consumer_cache import ConsumerCache
from trmq_specs.clause import checks


@checks("P-OFF-2", "P-ALO-1", "P-ALO-2")
def test_a_consumer_commits_only_what_is_finished_and_finishes_all(check_machine, profile):
    check_machine(ConsumerCache, examples=20_000 if profile == "long" else 200)
