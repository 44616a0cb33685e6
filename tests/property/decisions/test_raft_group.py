"""Hypothesis searches Raft's own decisions."""

from __future__ import annotations

from property.decisions.election_drills import ElectionDrills
from property.decisions.raft_group import RaftGroup
from property.decisions.voter_drills import VoterDrills
from trmq_specs import RAFT
from trmq_specs.clause import checks


@checks(*RAFT)
def test_raft_has_one_leader_and_one_log(check_machine, profile):
    check_machine(RaftGroup, examples=20_000 if profile == "long" else 450, steps=30)


@checks("P-RAFT-2", "P-RAFT-23")
@checks("P-RAFT-11", "P-RAFT-13", "P-RAFT-14", "P-RAFT-15", "P-RAFT-16", "P-RAFT-17", "P-RAFT-18", "P-RAFT-19")
def test_an_election_waits_when_it_must_and_only_then(check_machine, profile):
    check_machine(ElectionDrills, examples=3000 if profile == "long" else 40, steps=1)


@checks("P-RAFT-20", "P-RAFT-21", "P-RAFT-22")
def test_a_winner_that_cannot_serve_gives_way(check_machine, profile):
    check_machine(VoterDrills, examples=1000 if profile == "long" else 20, steps=1)
