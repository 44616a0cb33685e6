"""Runs `Raft`s under random faults, and records a history for the clauses P-RAFT.

Messages are lost, repeated and reordered. Links are cut, members crash before or after a write, and one member at a time loses its disk.
A write takes time, and messages arrive meanwhile.
"""

from __future__ import annotations

import math
from collections import Counter
from unittest import mock

from simulated.raft.network import Network
from trmq.raft import core
from trmq.raft.core import Change, Raft, Ready, merged
from trmq.raft.election import Timeouts
from trmq.raft.messages import Message, VoteAnswer, VoteRequest
from trmq_specs.history import CommitRaised, EntriesApplied, Event, History, RaftCalmed, RaftLogSaved, VoteGiven
from trmq_specs.raft import CALMS_S

TIMEOUTS = Timeouts(heartbeat=0.3, election=1.0, hurry=0.03)


class Member:
    """A running process. Its state machine is the series of the commands that it has applied."""

    def __init__(self, raft: Raft) -> None:
        self.raft, self.state, self.commit = raft, b"", raft.commit
        self.writing: Ready | None = None


class Storm(Network):
    """A run either changes the members or wipes disks: a wiped member would need the current list.

    With a small `entries_max`, a follower gets a new leader's old entries without its first own one.
    """

    def __init__(self, seed: int, entries_max: int = core.ENTRIES_MAX) -> None:
        super().__init__(seed)
        self._entries_max = entries_max
        self.seed = seed
        self.first = "abcde"[: self.dice.choice((2, 3, 3, 3, 4, 5))]
        self.changing = self.dice.random() < 0.35
        self.names = "abcde" if self.changing else self.first
        self.loss = self.dice.choice((0.0, 0.05, 0.2))
        self.disks: dict[str, Change | None] = dict.fromkeys(self.names)
        self._recorded: list[Event] = []
        self._campaigns: set[int] = set()  # the tokens of real votes
        self.seen: Counter[str] = Counter()
        for name in self.names:
            self._start(name)

    def run(self, faults: int = 100) -> Counter[str]:
        with mock.patch.object(core, "ENTRIES_MAX", self._entries_max):
            self._pass(1)
            for _ in range(faults):
                self._fault()
                self._pass(self.dice.choice((0.002, 0.01, 0.05, 0.3, 1.0)))
            self._calm_down()
        return self.seen

    def history(self) -> History:
        return History(tuple(self._recorded), origin=f"Storm({self.seed}, {self._entries_max})")

    def _calm_down(self) -> None:
        self.loss = 0.0
        self.cuts.clear()
        for name in self.names:
            self._start(name)
        for waited in range(int(CALMS_S)):
            self._pass(1)
            for member in self.up.values():
                if member.raft.settled and all(self.up[name].state == member.state for name in member.raft.election.members):
                    self._recorded.append(RaftCalmed(waited + 1, member.raft.applied))
                    return
        self._recorded.append(RaftCalmed(math.inf, 1 << 30))

    # --- faults and requests

    def _fault(self) -> None:
        dice = self.dice
        leaders = [name for name, member in self.up.items() if member.raft.leading]
        name = dice.choice(leaders if leaders and dice.random() < 0.6 else self.names)
        kind = dice.choice(
            ("propose",) * 4 + ("start", "start", "crash", "cut", "isolate", "heal", "compact", "transfer", "lost", "special")
        )
        if kind == "start":
            for other in self.names:
                self._start(other)
        elif kind == "heal":
            self.cuts.clear()
        elif kind == "cut":
            self.cuts.add((name, dice.choice(self.names)))
        elif kind == "isolate":
            side = {name, dice.choice(self.names)} if len(self.names) > 3 else {name}
            self.cuts = {(one, other) for one in self.names for other in self.names if (one in side) != (other in side)}
            self._report_lost(name)
        elif kind == "special" and not self.changing:
            self._wipe(dice.choice(self.names))
        elif kind == "crash":
            self._crash(name)
            if dice.random() < 0.5:
                self._start(name)
        elif name in self.up:
            self._request(kind, name, self.up[name])

    def _request(self, kind: str, name: str, member: Member) -> None:
        raft, other = member.raft, self.dice.choice(self.names)
        if kind == "propose":
            raft.propose(b"%d," % next(self._order))
        elif kind == "compact" and member.writing is None:
            raft.compact(member.state)
        elif kind == "transfer":
            self.seen["transfer"] += raft.election.transfer(other, self.now)
        elif kind == "lost":
            raft.election.peer_lost(other, self.now)
        elif kind == "special":
            for other in self.dice.sample(self.names, 2):
                self.seen["members changed"] += raft.change_members(set(raft.election.members) ^ {other}) is not None
        self._work(name)

    def _start(self, name: str) -> None:
        if name not in self.up:
            self.up[name] = Member(Raft(name, self.first, self.disks[name], self.dice, self.now, TIMEOUTS))

    def _crash(self, name: str) -> None:
        member = self.up.pop(name, None)
        if member is not None and member.writing is not None and self.dice.random() < 0.5:
            self._save(name, member.writing)
        if self.dice.random() < 0.7:
            self._report_lost(name)

    def _report_lost(self, name: str) -> None:
        for member in self.up.values():
            member.raft.election.peer_lost(name, self.now)

    def _wipe(self, name: str) -> None:
        if all(disk is not None and disk.vote.floor is None for disk in self.disks.values()):
            self._crash(name)
            self.disks[name] = None
            self.seen["wipe"] += 1
            self._start(name)

    # --- the shell

    def _core(self, name: str) -> Raft:
        return self.up[name].raft

    def _deadline(self, name: str) -> float:
        return self.up[name].raft.election.deadline

    def _work(self, name: str) -> None:
        member = self.up[name]
        self._note_commit(member)
        while member.writing is None:
            member.writing = ready = member.raft.ready()
            if ready.change is not None:
                self._later(self.dice.choice((0.001, 0.005, 0.05)), self._written, name, member, member.raft.leading)
                return
            self._finish(member, ready)
            if not ready.committed:
                return

    def _written(self, name: str, member: Member, leading: bool) -> None:
        if self.up.get(name) is member:
            self._save(name, member.writing, leading=leading)
            self._finish(member, member.writing)
            self._work(name)

    def _save(self, name: str, ready: Ready, *, leading: bool = False) -> None:
        old = self.disks[name]
        self.seen["truncation"] += old is not None and ready.change.snapshot is None and ready.change.after < old.after + len(old.entries)
        disk = self.disks[name] = merged([ready.change] if old is None else [old, ready.change])
        entries = tuple((entry.term, entry) for entry in disk.entries)
        self._recorded.append(RaftLogSaved(name, disk.vote.term, leading, disk.after, disk.snapshot.term, entries))

    def _note_commit(self, member: Member) -> None:
        raft = member.raft
        if raft.leading and raft.commit > member.commit:
            self._recorded.append(CommitRaised(raft.election.me, raft.election.term, raft.log.term_at(raft.commit)))
        member.commit = raft.commit

    def _note_vote(self, message: Message) -> None:
        if isinstance(message, VoteRequest) and not message.pre:
            self._campaigns.add(message.token)
        elif isinstance(message, VoteAnswer) and message.granted and message.token in self._campaigns:
            saved = self.disks[message.sender].vote
            self._recorded.append(VoteGiven(message.sender, message.term, message.to, (saved.term, saved.voted_for)))

    def _finish(self, member: Member, ready: Ready) -> None:
        for message in ready.messages:
            self._note_vote(message)
            for _ in range((self.dice.random() >= self.loss) + (self.dice.random() < self.loss / 2)):
                self._later(self.dice.uniform(0, 2 if self.dice.random() < self.loss else 0.01), self._deliver, message)
        if ready.restore is not None:
            member.state = ready.restore.data
            self.seen["restore"] += 1
        if ready.committed or ready.restore is not None:
            member.state += b"".join(entry.data for entry in ready.committed)
            election, entries = member.raft.election, tuple((entry.term, entry) for entry in ready.committed)
            self._recorded.append(EntriesApplied(election.me, election.term, ready.applied, entries, member.state))
        member.raft.advance(ready)
        self._note_commit(member)
        member.writing = None
