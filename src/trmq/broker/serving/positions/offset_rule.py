"""Is a consumer's offset valid in this queue? The rule, as pure functions: `may_precede` and `judge_offset`.

A queue offset is valid only in the log that assigned it. Say a consumer has read up to 30 at the old master, and the new master has copied
only 20 messages. If it accepts offset 30, the consumer skips its new messages 20 to 29. So it *rewinds* the consumer to 20.

There is one reason to doubt an offset: a recorded *change* that the offset may precede. A change is a divergence of the log, or the
deletion of the topic. Without one, each offset is accepted.

trmq's consumers also send a *trail*: the log offsets and store times of some messages that they have read. A message that matches this log
proves that all earlier messages match. One that differs proves a divergence, even if none is recorded.

CrossHair proves the contracts in tests/models/offset_contracts.py. Upholds P-ALO-1, P-OFF-4.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

RETURN_MS = 600_000
"""A running consumer finds a new master, and names itself there, within this time."""


class Facts(NamedTuple):
    """What the broker knows about one pull or commit. All offsets are queue offsets."""

    offset: int
    """The offset to judge. The consumer claims to have read all messages below it."""
    is_commit: bool
    is_slave: bool
    chosen: bool
    """The request says that an application or a tool has chosen the offset. It claims nothing about the messages below."""
    chosen_too_early: bool
    """A reader has chosen it before the topic was created again, and got the queue's first message."""
    repeated: bool
    """A pull without a trail asks for the very offset from which this connection was rewound."""

    # --- the consumer
    own_place: bool
    """It is a reader, such as `mq.reader`, that keeps its own position. Several may share a connection and a group."""
    is_push: bool
    """Its library, and not its application, keeps track of the offsets."""
    broadcasting: bool
    is_member: bool
    """A heartbeat on this connection has named its client id."""
    subscribed_ms: int
    """When it subscribed, by its own word or its trail; or 0. A rebalance may renew that time."""
    heartbeat_may_help: bool
    """It has not named itself on this connection, but soon will, and that may change the verdict."""
    served: bool
    """This broker has answered a pull of this queue on this connection, since the last change."""
    given_out: bool
    """This broker has told this connection the offset: as the queue's end, for a time, or as a group's progress."""

    # --- its trail
    same: int
    """The trail proves that the consumer's messages below this offset are this queue's. 0 without a trail."""
    differs: int | None
    """The first offset at which the trail has another message than this queue. None if there is none; else at least `same`."""

    # --- the queue
    end: int
    committed: int
    """The group's committed offset here, which is valid in this log. 0 if there is none, and with `own_place`."""


class Change(NamedTuple):
    """A recorded divergence or deletion, and what the broker knows about it and the consumer."""

    ms: int
    age_ms: int
    is_deletion: bool
    is_new_store: bool
    """The log began with this change, and may have replaced another one."""
    has_expired: bool
    """Retention has passed the change."""
    trail_is_newer: bool
    """A matching message of the trail was stored after the change."""
    group_is_newer: bool
    """The consumer group was created after the change."""
    client_has_read: bool
    """A master has served this queue to this client id since, and did not rewind it from this very offset."""
    group_has_read: bool
    """The same, for any pull consumer of the group that does not broadcast."""


class Plain(Enum):
    """The verdicts without an offset: accept the consumer's offset, or judge it again after the client's heartbeat."""

    ACCEPT = auto()
    AWAIT_HEARTBEAT = auto()


@dataclass(frozen=True, slots=True)
class Rewind:
    """A master's verdict: the consumer may have read other messages. It skips none if it goes on from `offset`."""

    offset: int


@dataclass(frozen=True, slots=True)
class AskMaster:
    """A slave's verdict in the same case. A slave may only lag, so it moves no consumer. For a commit it stores at most `offset`."""

    offset: int


Verdict = Plain | Rewind | AskMaster
ACCEPT: Final = Plain.ACCEPT
AWAIT_HEARTBEAT: Final = Plain.AWAIT_HEARTBEAT


def shares_offsets(facts: Facts, change_ms: int) -> bool:
    """Whether the consumer may have its offset from an earlier process of its group, as a job with a database does.

    Any other consumer needs a check of its own. After a failover, one member may read a queue while its former owner is on the way."""
    return not (facts.own_place or facts.is_push or facts.broadcasting or 0 < facts.subscribed_ms < change_ms)


def may_precede(facts: Facts, change: Change) -> bool:
    """Whether the consumer may have its offset from before this change."""
    if change.trail_is_newer:
        return False
    if change.is_new_store and not _shows_an_earlier_store(facts, change):
        return False
    if facts.differs is not None:
        return True
    if change.has_expired and not _may_outlast_retention(facts, change):
        return False
    # Before its heartbeat, an older member looks like a job that has been checked.
    is_checked_job = change.group_has_read and shares_offsets(facts, change.ms) and (facts.is_member or change.age_ms > RETURN_MS)
    return _is_beyond_the_end(facts) or not (change.client_has_read or is_checked_job or _is_newer(facts, change))


def _shows_an_earlier_store(facts: Facts, change: Change) -> bool:
    """Whether the consumer shows that this new store has replaced an earlier one, from which it may have its offset."""
    # A clustering member may have such an offset from an operator. One that pulls before its heartbeat has brought it along.
    has_own_offset = facts.broadcasting or not (facts.is_member or facts.is_commit)
    return 0 < facts.subscribed_ms < change.ms or (facts.is_push and has_own_offset and _is_beyond_the_end(facts))


def _may_outlast_retention(facts: Facts, change: Change) -> bool:
    """Whether the consumer may still have an offset from before a change that retention has passed.

    A quiet queue may get its next messages only after that. A consumer that has started since is safe if its offsets come from the broker.
    """
    if change.is_new_store:
        return False
    is_tool = facts.is_commit and not facts.is_member
    is_older_job = shares_offsets(facts, change.ms) and not (change.group_is_newer or is_tool)
    return facts.broadcasting or is_older_job or 0 < facts.subscribed_ms < change.ms or _is_beyond_the_end(facts)


def _is_newer(facts: Facts, change: Change) -> bool:
    """Whether the change is a deletion, and the consumer or its group came after it, as in the next test of a suite.

    After a loss of messages, a later time proves nothing: the failover renews subscriptions, and the entry of an older group may be lost
    too.
    """
    has_subscribed_since = facts.is_member and not facts.broadcasting and 0 < change.ms <= facts.subscribed_ms
    return change.is_deletion and (has_subscribed_since or (change.group_is_newer and shares_offsets(facts, change.ms)))


def _is_beyond_the_end(facts: Facts) -> bool:
    """Whether the offset lies beyond the end of a master's queue.

    No such offset comes from this log. The usual move, to the end, would skip all that was stored since the change.
    """
    return facts.offset > facts.end and not facts.is_slave


def judge_offset(facts: Facts, changed_at: int | None) -> Verdict:
    """Decide whether the offset of a pull or commit is accepted, and if not, from where the consumer must go on.

    `changed_at` is the offset of the first message after the earliest change for which `may_precede` is true. None if there is no such
    change.
    """
    # Go's push consumer may pull at its old offset once more, without its application's will.
    insists = (facts.chosen and not facts.chosen_too_early) or (facts.repeated and not facts.is_push)
    if (insists and not _is_beyond_the_end(facts)) or (safe := _safe_offset(facts, changed_at)) == facts.offset:
        return ACCEPT
    if facts.is_slave:
        return AskMaster(safe)
    return AWAIT_HEARTBEAT if facts.heartbeat_may_help and not facts.is_commit else Rewind(safe)


def _safe_offset(facts: Facts, changed_at: int | None) -> int:
    """The offset from which the consumer skips nothing. That is its own offset if it is valid."""
    if facts.offset <= facts.same:
        return facts.offset
    if facts.differs is not None:
        # A trail is only a sample, so a rewind to `same` repeats messages. A change in the trail's gap is the exact place.
        common = changed_at if changed_at is not None and facts.same <= changed_at <= facts.differs else facts.same
        # The trail shows what was fetched, and a commit may be below that: it must not be raised to `common`. But the group has handled
        # this log's messages below `committed`, so a late commit from the lost log leaves that offset in place.
        return max(min(facts.offset, common), facts.committed)
    if changed_at is None or facts.given_out or _is_vouched_for(facts):
        return facts.offset
    return min(facts.offset, max(facts.same, facts.committed, changed_at))


def _is_vouched_for(facts: Facts) -> bool:
    """Whether an earlier answer on this connection shows that the offset is of this log."""
    # A slave without a master serves doubtful offsets too. Handed back, their commits would make the group skip messages.
    is_commit_at_slave = facts.is_commit and facts.is_slave
    # Another reader may have got that answer. This one's filter may have passed over lost messages, which leaves no mark in its trail.
    needs_own_proof = facts.chosen_too_early or (facts.own_place and facts.same > 0)
    return facts.served and not (is_commit_at_slave or needs_own_proof or _is_beyond_the_end(facts))


def resume_at(offset: int, first: int, end: int, changed_at: int | None, finished: int | None) -> int:
    """The offset at which a consumer goes on, if it asks for `offset` in a queue that spans `first` to `end`.

    From `changed_at` on, it may have read other messages than this queue has. It has handled those below `finished`. Apache's clients drop
    their fetched messages when they are moved, and commit the new offset. So a move must not pass `finished`.

    pre: 0 <= first <= end and 0 <= offset and (changed_at is None or changed_at >= 0) and (finished is None or finished >= 0)
    post: first <= __return__ <= end
    post: __return__ == max(first, min(offset, end)) if changed_at is None or offset <= changed_at else __return__ <= max(first, changed_at)
    post: changed_at is None or offset <= changed_at or finished is None or __return__ <= max(first, finished)
    post: __return__ >= min(offset, end) or __return__ in (first, changed_at, finished)
    """
    if changed_at is not None and offset > changed_at:
        # Say the consumer has fetched up to 8 and handled 3, and the logs diverge at 5. A move to 5 would drop 3 and 4 unhandled.
        offset = changed_at if finished is None else min(changed_at, finished)
    return max(first, min(offset, end))
