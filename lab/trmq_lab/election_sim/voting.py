"""The elector of a broker that votes. It has the loop of `GroupVote`."""

from __future__ import annotations

from functools import cache

import msgspec

from trmq.broker.membership.failover.vote import PATH, broker_ids
from trmq.raft.election import Election, Timeouts
from trmq.raft.group import Group
from trmq.raft.messages import ElectionMessage, Message, Vote, VoteAnswer, VoteRequest
from trmq.raft.vote_file import VoteFile
from trmq.replica.standing.voter import Voter
from trmq_lab.election_sim.node import GROUP, Node
from trmq_lab.election_sim.steps import Step
from trmq_lab.election_sim.world import Task

TIMEOUTS = Timeouts(heartbeat=0.4)
"""Idle heartbeats would take most of the time of a run."""


@cache
def _members(me: str, count: int) -> tuple[Group, dict[str, int]]:
    group = Group(GROUP, me, {f"n{number}": ("", number) for number in range(count)})
    return group, broker_ids(group)


@cache
def first_vote(me: str) -> dict[str, bytes]:
    """The files of a voter that has met all others, and has not voted yet."""
    return {PATH: msgspec.json.encode({"group": GROUP, "member": me, "vote": Vote()})}


class Voting:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._world = node.world
        self._listening = False
        self._group, self._ids = _members(node.name, node.world.plan.brokers)
        self._campaigns: dict[int, int] = {}
        """The token of each real vote that this process has asked for, or was asked for -> its term."""
        self._unsent: dict[Message, Step] = {}

    async def own_id(self) -> int:
        return self._ids[self._node.name]

    def start(self) -> None:
        node = self._node
        world = self._world
        group = self._group
        self._file = VoteFile(node.disk, PATH, group)
        preferred = "n0" if world.plan.preferred else None
        saved = self._file.load()
        self._election = Election(group.me, group.addresses, saved, node.failover.position, world.rng, world.seconds, TIMEOUTS, preferred)
        self._voter = Voter(self._election, node.failover, lambda: node.name)
        self._listening = True
        Task(world, node, self._run())

    async def _run(self) -> None:
        node = self._node
        world = self._world
        election = self._election
        voter = self._voter
        brokers = self._node.group.brokers
        await self._file.settle()
        while True:
            await node.wake.wait(max(0.0, election.deadline - world.seconds))
            voter.tick(world.seconds)
            self._find_new_votes()
            term = election.term
            vote, messages = election.ready()
            if vote is not None:
                if self._file.loses_floor(vote):
                    await node.log.flush()
                await self._file.save(vote)
            for message in messages:
                if (step := self._unsent.pop(message, None)) is not None:
                    world.steps.append(step)
                if (target := brokers[message.to]).up:
                    world.post(node, target, target.elector.on_message, voter.with_address(message))
            if term == election.term:
                voter.act(world.seconds)

    def _find_new_votes(self) -> None:
        """Make a step of each campaign and vote that the election has just decided. Its message waits until the vote is saved."""
        event = self._world.events
        name = self._node.name
        for message in self._election._outbox:
            if isinstance(message, VoteRequest) and not message.pre and message.token not in self._campaigns:
                self._campaigns[message.token] = message.for_term
                self._unsent[message] = Step(event, "campaign", name, message.for_term)
            elif isinstance(message, VoteAnswer) and message.granted and message.token in self._campaigns:
                self._unsent.setdefault(message, Step(event, "grant", name, self._campaigns[message.token], other=message.to))

    def on_message(self, message: ElectionMessage) -> None:
        if self._listening:
            if isinstance(message, VoteRequest) and not message.pre:
                self._campaigns[message.token] = message.for_term
            self._node.wake.is_set = True
            self._voter.on_message(message, self._world.seconds)
            self._find_new_votes()
            self._node.wake.set_now()

    def on_lost(self, member: str) -> None:
        if self._listening:
            self._voter.on_lost(member, self._world.seconds)

    def transfer(self, member: str) -> None:
        if self._listening and self._election.transfer(member, self._world.seconds):
            self._node.wake.set()

    @property
    def term(self) -> int:
        return self._election.term

    def declines(self, member: str) -> bool:
        return self._election.declines(member)
