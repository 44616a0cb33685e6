"""The log of a `Raft`: a snapshot and the entries after it, and the messages that copy them. The first entry has index 1."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from trmq.wire.headers import Int64

from .messages import ElectionMessage, Message, Position


class Entry(msgspec.Struct, frozen=True):
    """One entry of the Raft log.

    `data` is for the state machine. It is empty in a leader's first entry, and in an entry that changes the `members`.
    """

    term: Int64
    data: bytes = b""
    members: tuple[str, ...] | None = None


class Snapshot(msgspec.Struct, frozen=True):
    """The state machine after the entry at `index`. `members` is None while no entry has changed them."""

    index: Int64 = 0
    term: Int64 = 0
    data: bytes = b""
    members: tuple[str, ...] | None = None


class Append(Message, tag="Append", frozen=True):
    """The leader sends the entries that follow the position `after` in its log. `commit` is its commit index."""

    after: Position
    entries: tuple[Entry, ...]
    commit: Int64


class Install(Message, tag="Install", frozen=True):
    """The leader sends its snapshot, in place of the entries that the snapshot has replaced."""

    snapshot: Snapshot


class AppendAnswer(Message, tag="AppendAnswer", frozen=True):
    """A follower's answer to `Append` or `Install`.

    If `accepted`, the follower has the leader's log up to `index`. If not, the leader must go back to `index`.
    """

    accepted: bool
    index: Int64


RaftMessage: TypeAlias = ElectionMessage | Append | Install | AppendAnswer


class Entries:
    """The log in memory. `snapshot` stands for all entries up to its index, and the list has the later ones without a gap."""

    def __init__(self, snapshot: Snapshot | None = None, entries: Sequence[Entry] = ()) -> None:
        self.snapshot = snapshot or Snapshot()
        self._entries = list(entries)

    @property
    def last(self) -> int:
        """The index of the last entry, which may be in the snapshot. 0 for an empty log."""
        return self.snapshot.index + len(self._entries)

    def position(self) -> Position:
        return Position(self._entries[-1].term if self._entries else self.snapshot.term, self.last)

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`. None for an index below that of the snapshot, or beyond the log."""
        if index == self.snapshot.index:
            return self.snapshot.term
        return self._entries[index - self.snapshot.index - 1].term if self.snapshot.index < index <= self.last else None

    def between(self, after: int, last: int) -> tuple[Entry, ...]:
        """The entries behind the index `after`, up to and including the index `last`."""
        assert after >= self.snapshot.index
        return tuple(self._entries[after - self.snapshot.index : max(after, last) - self.snapshot.index])

    def members_at(self, index: int) -> tuple[int, tuple[str, ...] | None]:
        """The last change of the members up to `index`: its index, and the members."""
        for at in range(index, self.snapshot.index, -1):
            if (members := self._entries[at - self.snapshot.index - 1].members) is not None:
                return at, members
        return self.snapshot.index, self.snapshot.members

    def replace(self, after: int, entries: Sequence[Entry]) -> None:
        """Drop all entries behind the index `after`, and append `entries`."""
        assert self.snapshot.index <= after <= self.last
        self._entries[after - self.snapshot.index :] = entries

    def install(self, snapshot: Snapshot) -> None:
        """Begin the log with `snapshot`. Later entries stay if they continue it."""
        kept = self.between(snapshot.index, self.last) if self.term_at(snapshot.index) == snapshot.term else ()
        self.snapshot = snapshot
        self._entries = list(kept)
