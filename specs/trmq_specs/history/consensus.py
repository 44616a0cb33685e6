"""Events of the members of one Raft group, and of one broker group at its controller. A Raft entry is (term, content)."""

from __future__ import annotations

from dataclasses import field

from .event import event

RaftEntry = tuple[int, object]


@event
class RaftLogSaved:
    """A member has this log on its disk: a snapshot up to the index `after`, whose term is `snapshot_term`, and then the `entries`.

    `term` is the member's present term. `leading`: the member is the leader of that term.
    """

    member: str
    term: int
    leading: bool
    after: int
    snapshot_term: int
    entries: tuple[RaftEntry, ...] = field(repr=False)


@event
class VoteGiven:
    """A member sent its vote, or asked for votes with its own. `saved` has the term and the vote on its disk at this moment."""

    member: str
    term: int
    candidate: str
    saved: tuple[int, str | None]


@event
class CommitRaised:
    """The leader of `term` committed its log up to `index`, which has an entry of `entry_term`. `members` is the leader's member list."""

    member: str
    term: int
    entry_term: int
    index: int
    members: tuple[str, ...]


@event
class EntriesApplied:
    """A member in `term` gave entries to its state machine. The last one has the index `last`, and `state` is the result."""

    member: str
    term: int
    last: int
    entries: tuple[RaftEntry, ...]
    state: bytes = field(repr=False)


@event
class RaftCalmed:
    """The faults have ended. After `seconds`, all members had applied the leader's whole log, which ends at `last`."""

    seconds: float
    last: int


@event
class IdClaimed:
    """A broker asked the controller for an id.

    `check_code` identifies the broker that asked. `offered`: the controller had just named this id as the next one.
    """

    id: int
    check_code: str
    offered: bool
    granted: bool


@event
class IdRemoved:
    """An operator has removed the broker with this id from the controller's state."""

    id: int


@event
class BrokerHeard:
    """The controller has news of a broker.

    `position` has the epoch and the log end of the broker's heartbeat. None: its connection has closed, or its heartbeat has expired.
    """

    id: int
    position: tuple[int, int] | None


@event
class SetProposed:
    """The controller has answered a request to change the SyncStateSet. The id and the epochs are those that the request named."""

    master: int
    master_epoch: int
    set_epoch: int
    accepted: bool


@event
class GroupDecided:
    """The controller's state after a request. `members` is the SyncStateSet. `designated`: an operator has named the master."""

    master: int | None
    master_epoch: int
    set_epoch: int
    members: tuple[int, ...]
    designated: bool = False
    at: float = 0.0


RaftEvent = RaftLogSaved | VoteGiven | CommitRaised | EntriesApplied | RaftCalmed
ConsensusEvent = RaftEvent | IdClaimed | IdRemoved | BrokerHeard | SetProposed | GroupDecided
