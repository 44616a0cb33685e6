"""The shell of a group of `Raft`s: their disks, their state machines and their messages. It records a history for the clauses P-RAFT.

The caller chooses every fault. The seed decides only the timeouts, and how long a message or a write takes.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count

from simulated.raft.network import Network
from trmq.raft.core import Change, Raft, Ready, merged
from trmq.raft.election import Timeouts
from trmq.raft.entries import Append, AppendAnswer
from trmq.raft.messages import Heartbeat, HeartbeatAnswer, Message, VoteAnswer, VoteRequest
from trmq_specs.history import CommitRaised, EntriesApplied, Event, History, NodeStopped, RaftLogSaved, VoteGiven
from trmq_specs.raft import LeadChecked

TIMEOUTS = Timeouts(heartbeat=0.3, election=1.0, hurry=0.03)
MOMENTS = ("a campaign", "a vote", "a new leader", "an append", "an ack", "a commit")
STEPS_MAX = 20_000
"""In one call of `run`. More show a loop in which no time passes."""


class Member:
    """A running process. Its state machine is the series of the commands that it has applied."""

    def __init__(self, raft: Raft) -> None:
        self.raft, self.state, self.commit = raft, b"", raft.commit
        self.writing: Ready | None = None
        self.stalled_write: Callable[[], None] | None = None
        self.checks: list[tuple[int, int]] = []
        """The term and the heartbeat of each open check of its role."""


class Storm(Network):
    """All `names` run. The `first` ones are the members, until an entry changes that."""

    def __init__(self, seed: int, first: str, names: str) -> None:
        super().__init__(seed)
        self.first, self.names = first, names
        self.disks: dict[str, Change | None] = dict.fromkeys(names)
        self.recorded: list[Event] = []
        self.holding: set[tuple[str, str]] = set()
        """The messages on these links go to `held`."""
        self.held: list[Message] = []
        self.sent: list[Message] = []
        """All messages so far, without heartbeats and their answers."""
        self.stalled: set[str] = set()
        """The writes of these members wait for `finish_write`."""
        self.writes_s: tuple[float, ...] = (0.001, 0.005, 0.05)
        self.moments: dict[str, str] = {}
        """Each of the `MOMENTS` that the last `run` has passed, with its member."""
        self._campaigns: set[int] = set()  # the tokens of real votes
        self._led: set[int] = set()
        for name in names:
            self.start(name)

    def history(self) -> History:
        return History(tuple(self.recorded))

    @property
    def leaders(self) -> list[str]:
        """The newest first."""
        return sorted((name for name in self.up if self.raft(name).leading), key=lambda name: -self.raft(name).election.term)

    def raft(self, name: str) -> Raft:
        return self.up[name].raft

    def run(self, seconds: float, until: Callable[[], object] = lambda: False, steps: int | None = None) -> bool:
        """Returns whether `until` came true in time. A step is one message, one write or one timeout."""
        taken = count()

        def is_over() -> object:
            step = next(taken)
            assert step < STEPS_MAX, "the members are busy without end"
            return step == steps or until()

        self.moments = {}
        for name in self.up:  # the caller may have used a member directly
            self._work(name)
        self._pass(seconds, is_over)
        return bool(until())

    # --- messages and writes

    def deliver(self, message: Message) -> None:
        """Also over a link that is cut or holds its messages."""
        if message.to in self.up:
            self.raft(message.to).step(message, self.now)
            self._work(message.to)

    def take_next_message(self) -> Message | None:
        """Remove it from the network."""
        event = min((event for event in self._events if event[2][0] == self._deliver), default=None)
        if event is None:
            return None
        self._events = sorted(other for other in self._events if other is not event)
        return event[2][1]

    def finish_write(self, name: str) -> None:
        if name in self.up and (write := self.up[name].stalled_write):
            self.up[name].stalled_write = None
            write()

    def mend(self) -> None:
        """End the faults of all links and disks. The held messages stay held."""
        self.cuts, self.holding, self.stalled = set(), set(), set()
        for name in self.names:
            self.finish_write(name)

    # --- members

    def start(self, name: str) -> None:
        if name not in self.up:
            self.up[name] = Member(Raft(name, self.first, self.disks[name], self.dice, self.now, TIMEOUTS))

    def crash(self, name: str, *, write_lands: bool = False) -> None:
        member = self.up.pop(name, None)
        if member is not None and member.writing is not None and write_lands:
            self._save(name, member.writing)

    def report_lost(self, name: str) -> None:
        for member in self.up.values():
            member.raft.election.peer_lost(name, self.now)

    def wipe(self, name: str) -> None:
        self.crash(name)
        self.disks[name] = None
        self.recorded.append(NodeStopped(name, "disk", self.now))

    def propose(self, name: str) -> int | None:
        return self.raft(name).propose(b"%d," % next(self._order))

    def check_lead(self, name: str) -> None:
        election = self.raft(name).election
        self.up[name].checks.append(check := (election.term, election.confirm(self.now)))
        self.recorded.append(LeadChecked(*check, confirmed=False))

    # --- the shell

    def _core(self, name: str) -> Raft:
        return self.up[name].raft

    def _deadline(self, name: str) -> float:
        return self.up[name].raft.election.deadline

    def _deliver(self, message: Message) -> None:
        if (message.sender, message.to) in self.holding:
            self.held.append(message)
        else:
            super()._deliver(message)

    def _work(self, name: str) -> None:
        member = self.up[name]
        self._note_progress(member)
        while member.writing is None:
            member.writing = ready = member.raft.ready()
            if ready.change is not None:
                self._later(self.dice.choice(self.writes_s), self._written, name, member, member.raft.leading)
                return
            self._finish(member, ready)
            if not ready.committed:
                return

    def _written(self, name: str, member: Member, leading: bool) -> None:
        def finish() -> None:
            self._save(name, member.writing, leading=leading)
            self._finish(member, member.writing)
            self._work(name)

        if name in self.stalled:
            member.stalled_write = finish
        elif self.up.get(name) is member:
            finish()

    def _save(self, name: str, ready: Ready, *, leading: bool = False) -> None:
        old = self.disks[name]
        disk = self.disks[name] = merged([ready.change] if old is None else [old, ready.change])
        entries = tuple((entry.term, entry) for entry in disk.entries)
        self.recorded.append(RaftLogSaved(name, disk.vote.term, leading, disk.after, disk.snapshot.term, entries))
        if leading and disk.vote.term not in self._led:
            self._led.add(disk.vote.term)
            self.moments["a new leader"] = name

    def _finish(self, member: Member, ready: Ready) -> None:
        for message in ready.messages:
            if not isinstance(message, Heartbeat | HeartbeatAnswer):
                self._note_message(message)
            self._later(self.dice.uniform(0, 0.01), self._deliver, message)
        if ready.restore is not None:
            member.state = ready.restore.data
        if ready.committed or ready.restore is not None:
            member.state += b"".join(entry.data for entry in ready.committed)
            election, entries = member.raft.election, tuple((entry.term, entry) for entry in ready.committed)
            self.recorded.append(EntriesApplied(election.me, election.term, ready.applied, entries, member.state))
        member.raft.advance(ready)
        self._note_progress(member)
        member.writing = None

    # --- the history

    def _note_progress(self, member: Member) -> None:
        raft, election = member.raft, member.raft.election
        if raft.leading and raft.commit > member.commit:
            self.recorded.append(CommitRaised(election.me, election.term, raft.log.term_at(raft.commit), raft.commit, election.members))
            self.moments["a commit"] = election.me
        member.commit = raft.commit
        if member.checks:
            beats = [beat for term, beat in member.checks if term == election.term]
            self.recorded += [LeadChecked(election.term, beat, confirmed=True) for beat in beats if beat <= election.confirmed]
            member.checks = [(election.term, beat) for beat in beats if beat > election.confirmed]

    def _note_message(self, message: Message) -> None:
        self.sent.append(message)
        if isinstance(message, VoteRequest) and not message.pre:
            self._campaigns.add(message.token)
            self._note_vote("a campaign", message, message.sender)
        elif isinstance(message, VoteAnswer) and message.granted and message.token in self._campaigns:
            self._note_vote("a vote", message, message.to)
        elif isinstance(message, Append) and message.entries:
            self.moments["an append"] = message.sender
        elif isinstance(message, AppendAnswer) and message.accepted:
            self.moments["an ack"] = message.sender

    def _note_vote(self, moment: str, message: Message, candidate: str) -> None:
        saved = self.disks[message.sender].vote
        self.recorded.append(VoteGiven(message.sender, message.term, candidate, (saved.term, saved.voted_for)))
        self.moments[moment] = message.sender
