"""Hypothesis searches a consumer's progress in one queue."""

from __future__ import annotations

from property.decisions.cache_controls import CacheControls
from property.decisions.consumer_cache import ConsumerCache
from trmq_specs.clause import checks


@checks("P-OFF-2", "P-ALO-1", "P-ALO-2")
def test_a_consumer_commits_only_what_is_finished_and_finishes_all(check_machine, profile):
    check_machine(ConsumerCache, examples=20_000 if profile == "long" else 200)


@checks("P-OFF-6", "P-ALO-5", "P-ALO-6")
def test_a_consumer_holds_nothing_back_without_a_reason(check_machine, profile):
    check_machine(CacheControls, examples=10_000 if profile == "long" else 100, steps=4)
