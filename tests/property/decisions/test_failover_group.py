"""Hypothesis searches the decisions of a broker group that elects its master."""

from __future__ import annotations

from property.decisions.commit_drills import CommitDrills
from property.decisions.failover_group import FailoverGroup
from property.decisions.sync_set import SyncSet
from trmq_specs import ELECTIONS
from trmq_specs.clause import checks


@checks(*ELECTIONS)
def test_a_failover_loses_nothing_and_ends(check_machine, profile):
    check_machine(FailoverGroup, examples=20_000 if profile == "long" else 450, steps=14)


@checks("P-EL-7", "P-EL-14", "P-EL-16")
def test_a_slave_is_in_the_set_only_with_all_acknowledged_records(check_machine, profile):
    check_machine(SyncSet, examples=20_000 if profile == "long" else 500)


@checks("P-EL-22", "P-EL-23", "P-EL-24")
def test_a_master_waits_for_the_slaves_that_keep_up(check_machine, profile):
    check_machine(CommitDrills, examples=10_000 if profile == "long" else 200, steps=1)
