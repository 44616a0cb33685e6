"""Hypothesis searches Raft's own decisions."""

from __future__ import annotations

from property.decisions.raft_group import RaftGroup
from trmq_specs import RAFT
from trmq_specs.clause import checks


@checks(*RAFT)
def test_raft_has_one_leader_and_one_log(check_machine, profile):
    check_machine(RaftGroup, examples=20_000 if profile == "long" else 450, steps=30)
