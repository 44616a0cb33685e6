"""The steps of scripted elections: bare `Election`s whose logs a test sets, and whose messages take a fixed time."""

from __future__ import annotations

from collections.abc import Callable

from simulated.raft.network import Network
from trmq.raft.election import Election, Role
from trmq.raft.messages import Vote

DELAY = 0.001


class Voters(Network):
    def __init__(self, seed: int, names: str = "abc", *, preferred: str | None = None, down: str = "", **logs: tuple[int, int]) -> None:
        super().__init__(seed)
        self.names = names
        self.preferred = preferred
        self.logs = dict.fromkeys(names, (0, 0)) | logs
        self.votes: dict[str, Vote] = {}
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
        self.cuts |= {link for other in others for link in ((name, other), (other, name))}

    @property
    def leaders(self) -> list[str]:
        return [name for name, member in self.up.items() if member.role is Role.LEADER]

    def others(self, name: str) -> str:
        return self.names.replace(name, "")

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Returns whether `until` came true in time."""
        for name in self.up:  # the test may have called a member directly
            self._work(name)
        self._pass(seconds, until)
        return bool(until())

    def elect(self, seconds: float = 5) -> str:
        """Wait for a leader, and until it knows its followers."""
        assert self.run(seconds, lambda: self.leaders)
        self.run(10 * DELAY)
        (leader,) = self.leaders
        return leader

    def _core(self, name: str) -> Election:
        return self.up[name]

    def _deadline(self, name: str) -> float:
        return self.up[name].deadline

    def _work(self, name: str) -> None:
        vote, messages = self.up[name].ready()
        if vote is not None:
            self.votes[name] = vote
        for message in messages:
            self._later(DELAY, self._deliver, message)
