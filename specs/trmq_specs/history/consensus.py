"""Events of the members of one Raft group, and of one broker group at its controller. A Raft entry is (term, content)."""

from __future__ import annotations

from dataclasses import field

from .event import event

RaftEntry = tuple[int, object]


@event
class RaftLogSaved:
    """A member's durable log: a snapshot up to the index `after`, whose term is `snapshot_term`, and then the entries."""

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
    """The leader of `term` committed its log up to `index`, which has an entry of `entry_term`. `members` is its list of them."""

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
    """A broker asked the controller for an id. `offered`: the controller had just named it as the next one."""

    id: int
    check_code: str
    offered: bool
    granted: bool


@event
class IdRemoved:
    id: int


@event
class BrokerHeard:
    """`position` has the epoch and the log end of the broker's heartbeat. None: its connection has closed, or its heartbeat has expired."""

    id: int
    position: tuple[int, int] | None


@event
class SetProposed:
    """The controller has answered a request to change the SyncStateSet."""

    master: int
    master_epoch: int
    set_epoch: int
    accepted: bool


@event
class GroupDecided:
    """The controller's state after a request. `designated`: an operator has named the master."""

    master: int | None
    master_epoch: int
    set_epoch: int
    members: tuple[int, ...]
    designated: bool = False
    at: float = 0.0


RaftEvent = RaftLogSaved | VoteGiven | CommitRaised | EntriesApplied | RaftCalmed
ConsensusEvent = RaftEvent | IdClaimed | IdRemoved | BrokerHeard | SetProposed | GroupDecided
