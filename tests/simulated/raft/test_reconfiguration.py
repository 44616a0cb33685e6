"""Leaders change the voters as fast as `Reconfiguration` lets them, under partitions, late messages and restarts."""

from __future__ import annotations

import random

import pytest

from support.patching import rewrite
from trmq.raft.election import Election, Role, Timeouts
from trmq.raft.messages import Vote
from trmq.raft.reconfiguration import Reconfiguration, Verdict
from trmq.raft.roster import Roster, Seat, View

NAMES = "abcde"
FIRST = View(Roster(tuple("abcd"), tuple("abcd")), {name: Seat(1, 0, (name, 1)) for name in NAMES}, True)


class Violation(Exception): ...


class Member:
    """A log is the list of its records' terms."""

    def __init__(self, name: str, dice: random.Random) -> None:
        self.name, self.dice, self.vote, self.view, self.log = name, dice, Vote(), FIRST, [0]
        self.restart(0.0)

    def restart(self, now: float) -> None:
        members, timeouts = self.view.roster.members, Timeouts(heartbeat=0.1, election=0.6)
        self.election = Election(self.name, members, self.vote, lambda: (self.log[-1], len(self.log)), self.dice, now, timeouts)
        self.voters, self.acks, self.committed = Reconfiguration(self.election, self.view, int), {}, 0


class Run:
    def __init__(self, seed: int) -> None:
        self.seed, self.dice, self.now, self.flying = seed, random.Random(seed), 0.0, []
        self.members = {name: Member(name, self.dice) for name in NAMES}
        self.side, self.leaders, self.committed = dict.fromkeys(NAMES, 0), {}, {}
        self.copy_rate = self.dice.choice([0.05, 0.5])

    def play(self) -> int:
        """Returns the number of changes."""
        for _ in range(600):
            self.now += 0.1
            if self.dice.random() < 0.05:
                self.split()
            for member in self.members.values():
                if self.dice.random() < 0.004:
                    member.restart(self.now)
                member.election.tick(self.now)
                if member.election.role is Role.LEADER:
                    self.lead(member)
                vote, messages = member.election.ready()
                member.vote, member.view = vote or member.vote, member.voters.view
                self.flying += [(message, member.view) for message in messages + member.voters.calls(self.now)]
            self.deliver()
        return max(member.view.roster.version for member in self.members.values())

    def split(self) -> None:
        self.side = {name: self.dice.random() < 0.35 for name in NAMES}

    def deliver(self) -> None:
        flying, self.flying = self.flying, []
        for message, view in flying:
            if self.dice.random() < 0.2:
                self.flying.append((message, view))
            elif self.side[message.sender] == self.side[message.to]:
                to = self.members[message.to]
                if to.voters.hear(message, view, self.now) is Verdict.HEARD:
                    to.election.step(message, self.now)

    def lead(self, leader: Member) -> None:
        term, voters = leader.election.term, leader.election.members
        if self.leaders.setdefault(term, leader) is not leader:
            raise Violation(f"seed {self.seed}: term {term} has two leaders")
        if leader.log[-1] != term:
            leader.acks, leader.committed = {}, 0
        leader.log = [*leader.log, term]
        if any(earlier < term and leader.log[: len(log)] != log for earlier, log in self.committed.items()):
            raise Violation(f"seed {self.seed}: the leader of term {term} lacks a committed record")
        for name, other in self.members.items():
            follows = other.vote.term == other.election.term == term and self.side[name] == self.side[leader.name]
            if other is leader or (follows and self.dice.random() < self.copy_rate):
                other.log, leader.acks[name] = leader.log, len(leader.log)
        held = sorted(leader.acks.get(name, 0) for name in voters)[-leader.election.majority]
        leader.committed = max(leader.committed, held)
        self.committed[term] = leader.log[: leader.committed]
        wanted = tuple(sorted(set(voters) ^ {self.dice.choice(NAMES.replace(leader.name, ""))}))
        leader.voters.advance(wanted, self.now, holds_committed=0 < leader.committed <= held)
        if leader.election.members != voters and self.dice.random() < 0.4:
            self.split()


@pytest.mark.slow
def test_each_term_has_one_leader_and_it_has_all_committed_records(seed, profile):
    assert sum(Run(seed + number).play() for number in range(2000 if profile == "long" else 20)) > 50


BUGS = {
    "no_wait_for_the_records": (5, "elif holds_committed and", "elif"),
    "no_wait_for_the_roster": (2, ">= election.majority", ">= 0"),
    "the_roster_has_no_term": (137, "roster.term != election.term", "False"),
}
"""Each has a seed that shows it. If the runs change, the test goes on with the next seeds."""


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_found(name, monkeypatch):
    first, right, wrong = BUGS[name]
    rewrite(monkeypatch, Reconfiguration, "advance", right, wrong)
    with pytest.raises(Violation):
        sum(Run(number).play() for number in range(first, first + 2000))
