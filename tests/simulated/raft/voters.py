"""A group of `Election`s on a network with a fixed delay, in simulated time."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from itertools import count

from trmq.raft.election import Election, Role
from trmq.raft.messages import Vote

DELAY = 0.001


class Voters:
    def __init__(self, seed: int, names: str = "abc", *, preferred: str | None = None, down: str = "", **logs: tuple[int, int]) -> None:
        self.names, self.preferred, self.dice, self.now = names, preferred, random.Random(seed), 0.0
        self.logs = dict.fromkeys(names, (0, 0)) | logs
        self.votes: dict[str, Vote] = {}
        self.up: dict[str, Election] = {}
        self.cuts: set[frozenset[str]] = set()
        self._flying: list = []
        self._order = count()
        for name in names:
            if name not in down:
                self.start(name)

    def start(self, name: str) -> None:
        saved = self.votes.get(name)
        self.up[name] = Election(name, self.names, saved, lambda: self.logs[name], self.dice, self.now, preferred=self.preferred)

    def kill(self, name: str, *, silently: bool = False) -> None:
        del self.up[name]
        for other in () if silently else self.up.values():
            other.peer_lost(name, self.now)

    def wipe(self, name: str) -> None:
        self.kill(name)
        del self.votes[name]
        self.logs[name] = (0, 0)

    def cut(self, name: str, others: str) -> None:
        self.cuts |= {frozenset((name, other)) for other in others}

    @property
    def leaders(self) -> list[str]:
        return [name for name, member in self.up.items() if member.role is Role.LEADER]

    def others(self, name: str) -> str:
        return self.names.replace(name, "")

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Returns whether `until` came true in time."""
        end = self.now + seconds
        while True:
            self._send()
            if until():
                return True
            due = min(self.up.values(), key=lambda member: member.deadline)
            arrival = self._flying[0][0] if self._flying else float("inf")
            self.now = max(self.now, min(arrival, due.deadline, end))
            if self.now >= end:
                return False
            if arrival > due.deadline:
                due.tick(self.now)
            elif (message := heapq.heappop(self._flying)[2]).to in self.up and {message.sender, message.to} not in self.cuts:
                self.up[message.to].step(message, self.now)

    def elect(self, seconds: float = 5) -> str:
        """Wait for a leader, and until it knows its followers."""
        assert self.run(seconds, lambda: self.leaders)
        self.run(10 * DELAY)
        (leader,) = self.leaders
        return leader

    def _send(self) -> None:
        for name, member in self.up.items():
            vote, messages = member.ready()
            if vote is not None:
                self.votes[name] = vote
            for message in messages:
                heapq.heappush(self._flying, (self.now + DELAY, next(self._order), message))
