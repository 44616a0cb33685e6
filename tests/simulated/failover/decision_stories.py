"""The search in which the clauses that only L2 can judge catch their seeded bugs."""

from __future__ import annotations

from property.decisions.commit_drills import CommitDrills
from property.decisions.failover_group import FailoverGroup
from property.decisions.tail_drills import TruncationDrills
from support.searched_stories import searched
from support.seeded import load_bugs

BUGS = load_bugs("simulated.failover.decision_bugs")
SCENARIOS = {
    "failover/search": searched(FailoverGroup, steps=14),
    "failover/truncation_drills": TruncationDrills.story,
    "failover/commit_drills": CommitDrills.story,
}
