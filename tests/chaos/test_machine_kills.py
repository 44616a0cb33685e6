"""The state machines of tests/property catch these seeded bugs by themselves. `python -m chaos.machine_kills` tries all the others."""

from __future__ import annotations

import logging

import pytest

from chaos.machine_kills import BUGS, EXAMPLES, SEED, broken_by
from property.consumer_groups import ConsumerGroups
from property.electing_group import ElectingGroup
from property.machine import search
from property.sync_master import SyncMaster

CAUGHT = (
    # SyncMaster
    "ack_before_report",
    "lowered_to_one",
    "nobody_is_enough",
    "waits_for_nobody",
    "longer_slave_accepted",
    "slave_serves_other_bytes",
    # ElectingGroup
    "epochs_are_not_saved",
    "slaves_copy_no_epochs",
    "half_is_a_majority",
    "slaves_report_before_the_flush",
    "an_isolated_master_goes_on_alone",
    # ConsumerGroups
    "commits_are_forgotten",
    "commits_max_instead_of_min",
    "nobody_looks_again",
    "retries_beyond_the_limit",
    "redelivers_consumed",
)
PATIENCE = 200
"""Examples. A search ends at its first failure, mostly within `EXAMPLES`. Another release of Hypothesis draws other examples."""

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("machine", [SyncMaster, ElectingGroup, ConsumerGroups])
def test_the_first_examples_pass_without_a_bug(machine):
    logging.disable(logging.CRITICAL)
    assert search(machine, SEED, EXAMPLES, shrink=False)


@pytest.mark.parametrize("name", CAUGHT)
def test_a_machine_catches_a_seeded_bug(name):
    logging.disable(logging.CRITICAL)
    assert broken_by(BUGS[name], PATIENCE)
