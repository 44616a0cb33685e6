"""`Raft`: a replicated log of entries, on top of `Election`.

The shell calls `step`, `tick` and `propose` at any time. One task repeats these steps, in this order:

1. `ready()` takes the work.
2. Its `change` is made durable, all of it or nothing.
3. Its messages are sent. Its `restore` and its `committed` entries go to the state machine.
4. `advance(ready)`.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 3.5, 3.6, 4.1 and 5.1; ref:ha#7.5.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import attrs
import msgspec

from .election import Dice, Election, Role, Timeouts
from .entries import Append, AppendAnswer, Entries, Entry, Install, RaftMessage, Snapshot
from .followers import NEVER
from .messages import HeartbeatAnswer, Message, Position, Vote

ENTRIES_MAX = 256
"""Entries in one message."""


class Change(msgspec.Struct, frozen=True):
    """A change of the durable state. `entries` replace everything behind the index `after`. With a `snapshot`, it is the whole state."""

    vote: Vote
    after: int
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None = None


class Ready(NamedTuple):
    change: Change | None
    messages: list[Message]
    restore: Snapshot | None
    committed: tuple[Entry, ...]
    applied: int
    """The index of the last of the `committed` entries."""


def merged(changes: Iterable[Change]) -> Change | None:
    """The whole state after these changes."""
    log = Entries()
    vote = None
    for change in changes:
        log = log if change.snapshot is None else Entries(change.snapshot)
        vote = change.vote
        log.replace(change.after, change.entries)
    return None if vote is None else Change(vote, log.snapshot.index, log.between(log.snapshot.index, log.last), log.snapshot)


def ids_of(members: Iterable[str]) -> tuple[str, ...]:
    return tuple(member.partition("-")[0] for member in members)


@attrs.define
class _Progress:
    """What the leader knows about one follower's log."""

    after: int  # the next message continues from this index
    match: int = 0
    commit: int = 0  # the last one that it was told
    waiting: bool = False  # for an answer
    again: float = NEVER  # the time to send again, even if nothing is new


class Raft:
    """One member. `saved` is the `merged` durable state. `members` count until an entry changes them.

    Role, leader, deadline, transfer and resignation are those of `election`.
    """

    def __init__(
        self, me: str, members: Iterable[str], saved: Change | None, dice: Dice, now: float, timeouts: Timeouts | None = None
    ) -> None:
        self.log = Entries(saved.snapshot, saved.entries) if saved else Entries()
        self._first_members = tuple(sorted(members))
        self._vote = saved.vote if saved else None
        self.election = Election(me, self._members(), self._vote, self.log.position, dice, now, timeouts)
        self.commit = self.log.snapshot.index
        self.applied = 0
        self._now = now
        self._durable = self._taken = self.log.last  # `_taken`: entries up to here are in an earlier `Ready`
        self._new_snapshot = False
        self._led = 0  # the last term in which this member was leader
        self._progress: dict[str, _Progress] = {}
        self._outbox: list[Message] = []

    @property
    def leading(self) -> bool:
        return self.election.role is Role.LEADER

    @property
    def settled(self) -> bool:
        """Whether this member leads and has applied its whole log, so that its state machine has every committed entry."""
        return self.leading and self.applied == self.log.last

    @property
    def changed_members(self) -> tuple[str, ...] | None:
        """The list of the last change, if any. A change counts as soon as it is in the log, and no longer when it is truncated.

        A member below its floor is copying old entries. Their lists are older than the one that it was started with, and may lack it.
        """
        if self._vote is not None and self._vote.floor is not None and self.log.position() < self._vote.floor:
            return None
        return self.log.members_at(self.log.last)[1]

    @property
    def change_is_open(self) -> bool:
        """Whether the log has a change of the members that is not known to be committed."""
        return self.log.members_at(self.log.last)[0] > self.commit

    def tick(self, now: float) -> None:
        self._now = now
        self.election.tick(now)
        self._begin_term()

    def step(self, message: RaftMessage, now: float) -> None:
        self._now = now
        if isinstance(message, Append | Install):
            if self.election.from_leader(message, now):
                accepted, index = self._on_append(message) if isinstance(message, Append) else self._on_install(message.snapshot)
                self._outbox.append(AppendAnswer(*self._to(message.sender), accepted, index))
        elif isinstance(message, AppendAnswer):
            if self.election.see_term(message.term, now) and self.leading and message.sender in self._progress:
                self._on_answer(message, self._progress[message.sender])
        else:
            self.election.step(message, now)
            self._begin_term()
            progress = self._progress.get(message.sender) if isinstance(message, HeartbeatAnswer) and self.leading else None
            if progress is not None and now >= progress.again:  # a message was lost, or the follower has restarted
                self._send(message.sender, progress)

    def propose(self, data: bytes) -> int | None:
        """Append an entry and return its index. None if this member does not lead, or is handing over."""
        if not self.leading or self.election.transferring is not None:
            return None
        return self._append(Entry(self.election.term, data))

    def change_members(self, members: Iterable[str]) -> int | None:
        """Add or remove one follower, like `propose`. None also while an earlier change, or this leader's first entry, is not committed.

        A member is its id, or `id-address`. Start a new member with the list of the old members, or with the list of this change. To
        remove the leader, transfer the leadership first.
        """
        listed = tuple(sorted(set(members)))
        election = self.election
        new = ids_of(listed)
        if not self.leading or election.transferring is not None or election.me not in new or len(set(new) ^ set(election.members)) != 1:
            return None
        if self.change_is_open or self.log.term_at(self.commit) != election.term:
            return None
        return self._append(Entry(election.term, members=listed))

    def compact(self, data: bytes) -> None:
        """Replace the applied entries by `data`, the state machine's content now. Call it between `advance` and the next `ready`."""
        if self.applied > self.log.snapshot.index:
            term = self.log.term_at(self.applied)
            assert term is not None
            self.log.install(Snapshot(self.applied, term, data, self.log.members_at(self.applied)[1]))
            self._new_snapshot = True

    def ready(self) -> Ready:
        if self.leading:
            for member, progress in self._progress.items():
                if not progress.waiting and (progress.after < self.log.last or progress.commit < self.commit):
                    self._send(member, progress)
        vote, messages = self.election.ready()
        if vote is not None:
            before = self._vote
            self._vote = vote
            if before is None or before.floor != vote.floor:
                self.election.set_members(self._members(), self._now)
        log = self.log
        change = None
        if vote is not None or self._new_snapshot or self._taken < log.last:
            assert self._vote is not None
            after = log.snapshot.index if self._new_snapshot else self._taken
            change = Change(self._vote, after, log.between(after, log.last), log.snapshot if self._new_snapshot else None)
        messages = [*messages, *self._outbox]
        self._outbox = []
        self._taken = log.last
        self._new_snapshot = False
        restore = log.snapshot if self.applied < log.snapshot.index else None
        return Ready(change, messages, restore, log.between(max(self.applied, log.snapshot.index), self.commit), self.commit)

    def advance(self, ready: Ready) -> None:
        """The work of `ready` is done. There may be new work now, if the leader's own disk has completed a majority."""
        self.applied = ready.applied
        self._durable = self._taken
        if self.leading:
            self._raise_commit()

    def _to(self, member: str) -> tuple[str, str, int]:
        return self.election.me, member, self.election.term

    def _members(self) -> tuple[str, ...]:
        return ids_of(self.changed_members or self._first_members)

    # --- following

    def _on_append(self, message: Append) -> tuple[bool, int]:
        after = message.after.end
        entries = message.entries
        if after < self.commit:
            return True, self.commit
        if self.log.term_at(after) != message.after.last_term:
            return False, self.log.last if after > self.log.last else self.commit
        same = next((number for number, entry in enumerate(entries) if self.log.term_at(after + number + 1) != entry.term), None)
        if same is not None:  # else the message is old, and must not truncate what came later
            self.log.replace(after + same, entries[same:])
            self._changed_after(after + same)
        self.commit = max(self.commit, min(message.commit, after + len(entries)))
        return True, after + len(entries)

    def _on_install(self, snapshot: Snapshot) -> tuple[bool, int]:
        if snapshot.index > self.commit:
            self.log.install(snapshot)
            self._changed_after(self.commit)
            self.commit = snapshot.index
            self._new_snapshot = True
        return True, self.commit

    def _changed_after(self, index: int) -> None:
        self._taken = min(self._taken, index)
        self._durable = min(self._durable, index)
        self.election.set_members(self._members(), self._now)

    # --- leading

    def _begin_term(self) -> None:
        """A new leader appends an empty entry, because only an entry of its own term can commit the earlier ones."""
        if self.leading and self._led != self.election.term:
            self._led = self.election.term
            self._progress = {}
            self._append(Entry(self._led))

    def _append(self, entry: Entry) -> int:
        after = self.log.last
        self.log.replace(after, [entry])
        if entry.members is not None:
            self.election.set_members(ids_of(entry.members), self._now)
        others = [member for member in self.election.members if member != self.election.me]
        self._progress = {member: self._progress.get(member) or _Progress(after) for member in others}
        return after + 1

    def _send(self, member: str, progress: _Progress) -> None:
        term = self.log.term_at(progress.after)
        timeouts = self.election.timeouts
        progress.waiting = True
        progress.commit = self.commit
        if term is None:
            progress.again = self._now + timeouts.election
            self._outbox.append(Install(*self._to(member), self.log.snapshot))
        else:
            progress.again = self._now + timeouts.heartbeat
            entries = self.log.between(progress.after, progress.after + ENTRIES_MAX)
            self._outbox.append(Append(*self._to(member), Position(term, progress.after), entries, self.commit))

    def _on_answer(self, answer: AppendAnswer, progress: _Progress) -> None:
        if not answer.accepted:
            if answer.index < progress.after:  # `match` falls if the follower has lost its disk
                progress.after = answer.index
                progress.match = min(progress.match, answer.index)
                progress.waiting = False
        elif progress.after <= answer.index <= self.log.last:
            progress.after = progress.match = answer.index
            progress.waiting = False
            progress.again = self._now + self.election.timeouts.election
            self._raise_commit()

    def _raise_commit(self) -> None:
        """A majority does not commit an entry of an earlier term: a later leader could still replace it (ref:ha#H30)."""
        index = sorted([self._durable, *(progress.match for progress in self._progress.values())], reverse=True)[self.election.majority - 1]
        if index > self.commit and self.log.term_at(index) == self.election.term:
            self.commit = index
