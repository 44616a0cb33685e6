"""The stories in which the clauses about Raft catch their seeded bugs: a search, and scripts for what it seldom finds."""

from __future__ import annotations

from property.decisions.election_drills import ElectionDrills
from property.decisions.raft_group import RaftGroup
from property.decisions.voter_drills import VoterDrills
from support.searched_stories import searched
from support.seeded import load_bugs

BUGS = {name: bug for name, bug in load_bugs("simulated.raft").items() if bug.stories}
SCENARIOS = {
    "raft/search": searched(RaftGroup, steps=30),
    "raft/election_drills": ElectionDrills.story,
    "raft/voter_drills": VoterDrills.story,
}
