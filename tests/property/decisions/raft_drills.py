"""The end of a run of `RaftGroup`. The group calms down, and then meets one event that must change its leader, or must not."""

from __future__ import annotations

import math
from functools import partial

from trmq.raft.election import Fitness
from trmq_specs.history import RaftCalmed
from trmq_specs.raft import CALMS_S, REPLACED_S, FirstLeaderChosen, FollowersStruck, LeaderReplaced

QUIET_S = 2.5
"""Longer than a campaign's timeout, and than a transfer."""


def links_between(side, others):
    return {link for one in side for other in others if other not in side for link in ((one, other), (other, one))}


def calm_down(storm):
    """Returns whether the group is calm, and has enough members for a drill. Former members are stopped then."""

    def is_calm():
        leaders = [storm.up[name] for name in storm.leaders]
        return any(one.raft.settled and all(storm.up[name].state == one.state for name in one.raft.election.members) for one in leaders)

    began = storm.now
    storm.run(QUIET_S)
    if not storm.run(CALMS_S, is_calm):
        storm.recorded.append(RaftCalmed(math.inf, 1 << 30))
        return False
    leader = storm.raft(storm.leaders[0])
    storm.recorded.append(RaftCalmed(storm.now - began, leader.applied))
    for name in storm.names:
        if name not in leader.election.members:
            storm.crash(name)
    storm.run(1.0)
    return len(storm.up) >= 3


def _roles(storm):
    """The leader, its followers, and the size of the largest minority."""
    leader = storm.leaders[0]
    return leader, [name for name in storm.up if name != leader], (len(storm.up) - 1) // 2


def _await_leader(storm, why, among):
    """One of these members must become the only leader, commit a new entry, and confirm its role."""
    began, seconds = storm.now, math.inf
    if storm.run(REPLACED_S, lambda: len(storm.leaders) == 1 and storm.leaders[0] in among):
        member = storm.up[name := storm.leaders[0]]
        index = storm.propose(name)
        storm.check_lead(name)
        if index is not None and storm.run(REPLACED_S, lambda: member.raft.applied >= index and not member.checks):
            seconds = storm.now - began
    storm.recorded.append(LeaderReplaced(why, seconds))


def _lose_the_leader(storm, how):
    leader, followers, minority = _roles(storm)
    lost = [leader, *followers[: minority - 1]]
    if how == "is cut off":
        storm.cuts = links_between(lost, storm.names)
    else:
        for name in lost:
            storm.crash(name)
    if how == "is killed":
        storm.report_lost(leader)
    _await_leader(storm, f"the leader {how}", followers)


def _lose_the_leader_on_slow_disks(storm):
    """A vote then takes longer than a candidate's first wait for it."""
    storm.writes_s = (0.3,)
    _lose_the_leader(storm, "is killed")


def _resign(storm):
    leader, followers, _ = _roles(storm)
    storm.raft(leader).election.resign(storm.now)
    _await_leader(storm, "the leader resigns", followers)


def _transfer(storm):
    """The first attempt fails, because its heir dies."""
    leader, (dying, heir, *_), _ = _roles(storm)
    election = storm.raft(leader).election
    storm.crash(dying)
    election.transfer(dying, storm.now)
    storm.run(QUIET_S)
    storm.propose(leader)
    election.transfer(heir, storm.now)
    _await_leader(storm, "a member is named", [heir])


def _prefer(storm):
    _, (heir, *_), _ = _roles(storm)
    for member in storm.up.values():
        member.raft.election.preferred = heir
    _await_leader(storm, "a member is preferred", [heir])


def _leave_one_fit(storm):
    """The fit member gets the role. It keeps it, although the unfit former leader is preferred."""
    leader, (*_, heir), _ = _roles(storm)
    for name, member in storm.up.items():
        member.raft.election.fitness = Fitness(unfit_to_lead=name != heir)
        member.raft.election.preferred = leader
    _await_leader(storm, "the leader is unfit", [heir])
    if storm.leaders == [heir]:
        _strike_followers(storm, "are cut off")


def _return_with_older_records(storm):
    """The leader misses an election, and the logs of all others begin later."""
    leader, followers, _ = _roles(storm)
    for name in followers:
        storm.raft(name).election.fitness = Fitness(log_start=1)
    _lose_the_leader(storm, "is killed")
    storm.start(leader)
    _await_leader(storm, "a member has older records", [leader])


def _leave_one_with_older_records(storm):
    """The leader dies, and the logs of all followers but one begin later. Under any of them, consumers would skip records."""
    leader, (*others, heir), minority = _roles(storm)
    for name in others:
        storm.raft(name).election.fitness = Fitness(log_start=1)
    for name in leader, *others[: minority - 1]:
        storm.crash(name)
    storm.report_lost(leader)
    storm.run(REPLACED_S, lambda: storm.leaders)
    storm.recorded += [FirstLeaderChosen(winner, with_older_records=heir) for winner in storm.leaders]
    _await_leader(storm, "a member has older records", [heir])


def _strike_followers(storm, how):
    leader, followers, minority = _roles(storm)
    struck, raft = followers[:minority], storm.raft(leader)
    before = raft.election.term
    if how == "restart":
        for name in struck:
            storm.crash(name)
            storm.report_lost(name)
            storm.start(name)
    else:
        storm.cuts = links_between(struck, storm.names if how == "are cut off" else [leader])
    storm.run(2 * QUIET_S)
    storm.mend()
    storm.run(QUIET_S)
    storm.recorded.append(FollowersStruck(how, (before, raft.election.term if raft.leading else 0)))


DRILLS = (
    *(partial(_lose_the_leader, how=how) for how in ("is cut off", "is killed", "loses its power")),
    _lose_the_leader_on_slow_disks,
    _resign,
    _leave_one_fit,
    _transfer,
    _prefer,
    _return_with_older_records,
    _leave_one_with_older_records,
    *(partial(_strike_followers, how=how) for how in ("restart", "are cut off", "lose the leader")),
)


def drill(storm):
    """The storm's dice choose it: Hypothesis would repeat a few drills, and miss others."""
    storm.dice.choice(DRILLS)(storm)
