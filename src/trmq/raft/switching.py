"""The steps of a *switch*, which replaces the voters by those of a roster's `goal`: add the new ones, hand over, remove the former ones.

The next step follows from the roster alone. So after a crash, the next leader goes on with it.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

from .roster import Roster


class Step(NamedTuple):
    """Exactly one field is set."""

    members: tuple[str, ...] = ()
    """The next voters. If they are the present ones, the switch is finished."""
    successors: tuple[str, ...] = ()
    """The leader hands over to one of these."""
    obstacle: str = ""


def next_step(roster: Roster, leader: str, running: Set[str], caught_up: Set[str]) -> Step:
    """`running` are the members and guests that the leader hears, and `caught_up` those with nearly all its log. Both include itself."""
    members = set(roster.members)
    goal = set(roster.goal)
    joining = goal - members
    leaving = members - goal - {leader}
    # Once the new voters have the role, the loss of one of them is no reason to stay between two sites.
    if joining or leader not in goal:
        if silent := goal - running:
            return Step(obstacle=f"{min(silent)} does not answer: start it, or leave it out of the new voters")
        if behind := goal - caught_up:
            return Step(obstacle=f"{min(behind)} has not copied the log yet")
    # A stopped voter would raise the majority of each further step.
    if stopped := leaving - running:
        return _change_to(members - {min(stopped)}, running)
    if joining:
        return _change_to(members | {min(joining)}, running)
    if leader not in goal:
        return Step(successors=roster.goal)
    return _change_to(members - {min(leaving)} if leaving else members, running)


def _change_to(members: Set[str], running: Set[str]) -> Step:
    if 2 * len(members & running) <= len(members):
        return Step(obstacle=f"no majority of the next voters runs: start {', '.join(sorted(members - running))}")
    return Step(members=tuple(sorted(members)))
