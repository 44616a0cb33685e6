"""`Raft`: a replicated log of entries, on top of `Election`. It does no I/O. Its shell is `Node`, which a controller runs.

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
"""The most entries in one `Append` message."""


class Change(msgspec.Struct, frozen=True):
    """A change of the durable state. `entries` replace everything behind the index `after`. With a `snapshot`, it is the whole state."""

    vote: Vote
    after: int
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None = None


class Ready(NamedTuple):
    """The work that the shell must do before it calls `advance`. The module's docstring gives the order."""

    change: Change | None
    messages: list[Message]
    restore: Snapshot | None
    """A snapshot that replaces the content of the state machine, before the `committed` entries are applied."""
    committed: tuple[Entry, ...]
    applied: int
    """The index of the last of the `committed` entries."""


def merged(changes: Iterable[Change]) -> Change | None:
    """Combine the changes, oldest first, into one that has the whole durable state. None if there are no changes."""
    log = Entries()
    vote = None
    for change in changes:
        log = log if change.snapshot is None else Entries(change.snapshot)
        vote = change.vote
        log.replace(change.after, change.entries)
    return None if vote is None else Change(vote, log.snapshot.index, log.between(log.snapshot.index, log.last), log.snapshot)


def ids_of(members: Iterable[str]) -> tuple[str, ...]:
    """Return the ids of members that are written as `id` or as `id-address`."""
    return tuple(member.partition("-")[0] for member in members)


@attrs.define
class _Progress:
    """What the leader knows about one follower's log."""

    after: int
    """The next message has the entries behind this index."""
    match: int = 0
    """The follower has confirmed that it has the leader's log up to this index."""
    commit: int = 0
    """The leader's commit index when it last sent to the follower."""
    waiting: bool = False
    """A message is unanswered. New entries wait for that answer."""
    again: float = NEVER
    """From this time on, the follower's next answer to a heartbeat makes the leader send again, even if nothing is new."""


class Raft:
    """One member's copy of the log, with the rules by which entries are replicated and committed.

    `saved` is the `merged` durable state. `members` count until an entry changes them. Role, leader, deadline, transfer and resignation are
    those of `election`.

    Invariant: `applied <= commit <= log.last`.
    """

    def __init__(
        self, me: str, members: Iterable[str], saved: Change | None, dice: Dice, now: float, timeouts: Timeouts | None = None
    ) -> None:
        self.log = Entries(saved.snapshot, saved.entries) if saved else Entries()
        self._first_members = tuple(sorted(members))
        self._vote = saved.vote if saved else None
        self.election = Election(me, self._members(), self._vote, self.log.position, dice, now, timeouts)
        self.commit = self.log.snapshot.index
        """The index of the last entry that is known to be committed."""
        self.applied = 0
        """The index of the last entry that the state machine has got."""
        self._now = now
        # Two indexes: the entries up to `_taken` are in an earlier `Ready`, and those up to `_durable` are on the disk.
        self._durable = self._taken = self.log.last
        self._new_snapshot = False
        """The log has a snapshot that no `Ready` has had in its `change` yet."""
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
        """The members according to the last change in the log. None if the members of the start count.

        A change counts as soon as it is in the log, and no longer when it is truncated.

        The result is also None while the log is below this member's floor (see `election`). The member is then copying old entries. Their
        lists are older than the one that it was started with, and may lack it.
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
        """Handle one message from another member. The answer goes into the next `Ready`."""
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
            # The follower runs, but it may have restarted, or a message or its answer may be lost. So the leader sends again.
            if progress is not None and now >= progress.again:
                self._send(message.sender, progress)

    def propose(self, data: bytes) -> int | None:
        """Append an entry and return its index. None if this member does not lead, or is handing over."""
        if not self.leading or self.election.transferring is not None:
            return None
        return self._append(Entry(self.election.term, data))

    def change_members(self, members: Iterable[str]) -> int | None:
        """Append an entry that adds or removes one follower, and return its index.

        Returns None in the same cases as `propose`, and if the list is not such a change. Also returns None while an earlier change, or
        this leader's first entry, is not committed.

        A member is its id, or `id-address`. Start a new member with the list of the old members, or with the list of this change. To remove
        the leader, transfer the leadership first.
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
        """Take the work that the calls so far have caused. A leader first queues the messages that its followers need next."""
        if self.leading:
            for member, progress in self._progress.items():
                if not progress.waiting and (progress.after < self.log.last or progress.commit < self.commit):
                    self._send(member, progress)
        vote, messages = self.election.ready()
        if vote is not None:
            before = self._vote
            self._vote = vote
            # `changed_members` depends on the floor. So another list of members may count when the floor is set or reached.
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
        """Record that the work of `ready` is done. There may be new work now, if the leader's own disk has completed a majority."""
        self.applied = ready.applied
        self._durable = self._taken
        if self.leading:
            self._raise_commit()

    def _to(self, member: str) -> tuple[str, str, int]:
        """The first three fields of a message to `member`: sender, receiver and term."""
        return self.election.me, member, self.election.term

    def _members(self) -> tuple[str, ...]:
        return ids_of(self.changed_members or self._first_members)

    # --- following

    def _on_append(self, message: Append) -> tuple[bool, int]:
        """Add the leader's entries to the log, if they continue it. Returns `accepted` and `index` for the `AppendAnswer`."""
        after = message.after.end
        entries = message.entries
        # The message begins among committed entries, which a snapshot may have replaced. They equal the leader's, so the answer asks for
        # the entries behind them.
        if after < self.commit:
            return True, self.commit
        # This log is too short, or has diverged. The leader must go back to its end, or else to the commit index, where both logs agree.
        if self.log.term_at(after) != message.after.last_term:
            return False, self.log.last if after > self.log.last else self.commit
        # The number of the message's first entries that the log has already. None if it has all of them.
        same = next((number for number, entry in enumerate(entries) if self.log.term_at(after + number + 1) != entry.term), None)
        # A late or repeated message has nothing new. It must not truncate the entries that came after it.
        if same is not None:
            self.log.replace(after + same, entries[same:])
            self._changed_after(after + same)
        self.commit = max(self.commit, min(message.commit, after + len(entries)))
        return True, after + len(entries)

    def _on_install(self, snapshot: Snapshot) -> tuple[bool, int]:
        """Take the leader's snapshot, unless its entries are committed here already. Returns the same as `_on_append`."""
        if snapshot.index > self.commit:
            self.log.install(snapshot)
            self._changed_after(self.commit)
            self.commit = snapshot.index
            self._new_snapshot = True
        return True, self.commit

    def _changed_after(self, index: int) -> None:
        """Note that the log behind `index` was replaced. That part must be saved again, and may have other members."""
        self._taken = min(self._taken, index)
        self._durable = min(self._durable, index)
        self.election.set_members(self._members(), self._now)

    # --- leading

    def _begin_term(self) -> None:
        """If this member has just been elected, append an empty entry. Only an entry of its own term can commit the earlier ones."""
        if self.leading and self._led != self.election.term:
            self._led = self.election.term
            self._progress = {}
            self._append(Entry(self._led))

    def _append(self, entry: Entry) -> int:
        """Append an entry to the leader's log, and return its index. A change of the members counts at once."""
        after = self.log.last
        self.log.replace(after, [entry])
        if entry.members is not None:
            self.election.set_members(ids_of(entry.members), self._now)
        others = [member for member in self.election.members if member != self.election.me]
        self._progress = {member: self._progress.get(member) or _Progress(after) for member in others}
        return after + 1

    def _send(self, member: str, progress: _Progress) -> None:
        """Send a follower its next entries and the commit index, or the snapshot if that has replaced these entries."""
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
        """Update a follower's `progress` from its answer to an `Append` or an `Install`."""
        if not answer.accepted:
            if answer.index < progress.after:
                progress.after = answer.index
                # A follower that has lost its disk lacks entries that it has confirmed. It must not count for their commit.
                progress.match = min(progress.match, answer.index)
                progress.waiting = False
        elif progress.after <= answer.index <= self.log.last:
            progress.after = progress.match = answer.index
            progress.waiting = False
            progress.again = self._now + self.election.timeouts.election
            self._raise_commit()

    def _raise_commit(self) -> None:
        """Commit up to the last entry that a majority has on disk, if that entry is of this leader's term.

        A majority does not commit an entry of an earlier term: a later leader could still replace it (ref:ha#H30).
        """
        index = sorted([self._durable, *(progress.match for progress in self._progress.values())], reverse=True)[self.election.majority - 1]
        if index > self.commit and self.log.term_at(index) == self.election.term:
            self.commit = index
