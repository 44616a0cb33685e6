"""The mixed machine finds the faults of a past release without a prepared example.

Each search here has only a part of the workloads, faults and modes, so that it is short. With `--profile long` it has all.
"""

from __future__ import annotations

import logging

import pytest

from property.machine import Violation, printed_steps, search
from property.mixed_cluster import MixedCluster, narrowed, paste
from support.seeded import load_bugs
from trmq_lab.mixed.example import STEPS_MAX

pytestmark = pytest.mark.slow

BUGS = load_bugs("property", "chaos.features")
PARTS = {
    "a_former_master_refuses_gos_send_back": (["retries"], ["kill", "transfer"], ["sync-pair"], [1]),
    "a_route_lists_groups_as_they_registered": (["order"], ["kill", "stop"], ["single"], [2]),
    "a_new_master_trusts_its_wall_clock": (["timer"], ["kill", "wrong-clock"], ["sync-pair"], [1]),
    "retention_follows_the_wall_clock": (["topic_retention"], ["kill", "wrong-clock"], ["sync-pair"], [1]),
    "a_rule_skips_a_group_that_is_down": (["topic_retention"], ["group-down", "stop"], ["single"], [2]),
    "a_new_endpoint_moves_the_keys_of_a_group_that_is_down": (["grpc_pop"], ["group-down", "stop"], ["single"], [2]),
    "a_drain_ignores_until_read": (["moving"], ["kill", "reset"], ["single"], [1]),
}
"""Workloads, faults, modes, and numbers of broker groups."""
PATIENCE, LONG_PATIENCE = 60, 2000
"""Examples. A search ends at its first failure."""


@pytest.mark.parametrize("name", PARTS)
def test_the_machine_finds_a_past_fault(name, monkeypatch, seed, profile):
    logging.disable(logging.CRITICAL)
    machine, patience = (MixedCluster, LONG_PATIENCE) if profile == "long" else (narrowed(*PARTS[name]), PATIENCE)
    with monkeypatch.context() as patch:
        BUGS[name].plant(patch)
        with pytest.raises(Violation) as found:
            search(machine, seed, patience, steps=STEPS_MAX, shrink=False)
    if profile != "long":  # there another workload may notice the bug first
        assert set(BUGS[name].clauses) & set(found.value.clauses)
    paste(printed_steps(found.value))  # without the bug, the same steps pass
