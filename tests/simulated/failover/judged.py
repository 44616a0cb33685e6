"""Plays a story in a group that elects, and judges it by the clauses."""

from __future__ import annotations

import attrs

from simulated.failover.stories import PATIENCE_S
from trmq_lab.elections.story import CLAUSES, election
from trmq_lab.features.play import Story, play
from trmq_lab.features.search import judge
from trmq_lab.testbed.plan import Plan

VOTE = Plan(1, patience_s=PATIENCE_S)
CONTROLLER = attrs.evolve(VOTE, controllers=1)


def holds(plan: Plan, story: Story) -> None:
    assert judge(play(election(story), plan), CLAUSES).violations == []
