"""Is a consumer's offset valid in this queue? The rule, as a pure function: `judge_offset`.

A queue offset is valid only in the log that assigned it. After a failover, a power cut, a lost disk or the deletion of a topic, other
messages get the same offsets. Say a consumer has read up to 30 at the old master, and the new master has copied only 20 messages. If the
new master accepts offset 30, the consumer skips its new messages 20 to 29. So it *rewinds* the consumer to 20, where the logs *diverge*.

There are two kinds of evidence:

* trmq's consumers send a *trail*: the log offsets and store times of some messages that they have read. The broker compares it with its
  log. A message that matches proves that all earlier messages match.
* Apache's consumers send none. The broker then goes by the *change*: the log offset from which the topic's history may differ from an
  earlier one. That is the point of divergence, or the place of the topic's deletion. It accepts an offset beyond the change only if the
  consumer must have it from this log.

A needless rewind repeats messages, and a missed one skips them. So in doubt the rule rewinds.

Some facts cost a read of the queue's index on disk, and most cases need none of them. The rule reads nothing itself: it returns a `Lookup`
for the one that it lacks, and the caller (`offset_check`) reads it and asks again.

CrossHair proves the contracts in tests/models/offset_contracts.py. Upholds P-ALO-1, P-OFF-4.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple


class Facts(NamedTuple):
    """What the broker knows about one pull or commit, without a `Lookup`. All offsets are queue offsets."""

    offset: int
    """The offset to judge. The consumer claims to have read all messages below it."""
    is_slave: bool
    chosen: bool
    """The application chose the offset itself, with a seek. It claims nothing about the messages below."""

    # --- the consumer
    own_place: bool
    """It is a reader, such as `mq.reader`, that keeps its own position, and does not use its group's committed offset."""
    broadcasting: bool
    """Each member of its group reads all messages, and keeps its own offsets."""
    is_member: bool
    """A heartbeat on this connection has made it a member of its group."""
    subscribed_ms: int
    """When it subscribed, by its heartbeat. 0 unless `is_member`."""
    may_precede_heartbeat: bool
    """Consumers send this kind of request also before their first heartbeat: commits, Lite pulls, and pulls without a subscription."""
    served: bool
    """This broker has answered a pull of this queue on this connection."""
    given_out: bool
    """It has the offset from this broker: from a pull, also on an earlier connection, or as the queue's end or the offset for a time."""

    # --- its trail
    same: int
    """The trail proves that the consumer's messages below this offset are this queue's. 0 without a trail."""
    differs: int | None
    """The first offset at which the trail has another message than this queue. None if there is none; else at least `same`."""

    # --- the queue
    queue_exists: bool
    min_offset: int
    committed: int
    """The group's committed offset here, which is valid in this log. 0 if there is none, and with `own_place`."""

    # --- its history
    in_doubt: bool
    """The topic has a change: the log may have diverged, or the topic was deleted once."""
    change_ms: int
    """A consumer that subscribed at this time or later knows only the present history. 0 if there is no such time."""
    log_diverged: bool
    """A promotion or a power cut may have taken messages that consumers have read. A slave learns that from its master. False on a master
    that only suspects a loss, because it has restarted or began empty."""
    took_over: bool
    """This broker became the master with such a log, and knows where its own records begin."""
    deleted_here: bool
    """This process has seen the deletion of the topic."""


class IndexFacts(NamedTuple):
    """The facts that cost a read of the queue's index. None means not read yet."""

    trail_predates_takeover: bool | None = None
    """All messages below `same` were stored before this master took over."""
    offset_at_divergence: int | None = None
    """The first offset whose message was stored after the logs diverged."""
    offset_predates_change: bool | None = None
    """The queue has all messages below `offset`, and they were stored before the change."""
    offset_at_change: int | None = None
    """The first offset whose message was stored after the change."""


class Lookup(Enum):
    """No verdict yet: the rule needs the field of `IndexFacts` with this name."""

    TRAIL_PREDATES_TAKEOVER = auto()
    OFFSET_AT_DIVERGENCE = auto()
    OFFSET_PREDATES_CHANGE = auto()
    OFFSET_AT_CHANGE = auto()


class Accept(Enum):
    """The offset is valid here. There is one value, so the test for it is `verdict is ACCEPT`."""

    ACCEPT = auto()


@dataclass(frozen=True, slots=True)
class Rewind:
    """A master's verdict: the consumer may have read other messages. It skips none if it goes on from `offset`."""

    offset: int


@dataclass(frozen=True, slots=True)
class AskMaster:
    """A slave's verdict in the same case. A slave may only lag, so it moves no consumer. For a commit it stores at most `offset`."""

    offset: int


Verdict = Accept | Rewind | AskMaster
ACCEPT: Final = Accept.ACCEPT
NOTHING_READ = IndexFacts()


def judge_offset(facts: Facts, index: IndexFacts) -> Verdict | Lookup:
    """The verdict on `facts.offset`, or the fact that `index` lacks for it."""
    safe = _safe_offset(facts, index)
    if isinstance(safe, Lookup):
        return safe
    if safe == facts.offset:
        return ACCEPT
    if facts.is_slave:
        return AskMaster(safe)
    return ACCEPT if facts.chosen else Rewind(safe)


def _safe_offset(facts: Facts, index: IndexFacts) -> int | Lookup:
    """The offset from which the consumer skips nothing. That is its own offset if it is valid."""
    if facts.offset <= facts.same:
        return facts.offset
    if facts.differs is not None:
        return _after_mismatch(facts, facts.differs, index)

    if facts.took_over and facts.same > 0 and _has_no_group_offset(facts):
        # The old master died, and its last messages were lost. This consumer's filter had skipped them: that moved its offset, but left
        # no mark in its trail. So the trail matches, and yet the consumer would skip the new messages at those offsets.
        if index.trail_predates_takeover is None:
            return Lookup.TRAIL_PREDATES_TAKEOVER
        if index.trail_predates_takeover:
            if index.offset_at_divergence is None:
                return Lookup.OFFSET_AT_DIVERGENCE
            return min(facts.offset, max(facts.same, index.offset_at_divergence))

    if facts.served or not facts.in_doubt or _is_trusted(facts):
        return facts.offset
    estimate = _without_proof(facts, index)
    return estimate if isinstance(estimate, Lookup) else max(facts.same, estimate)


def _has_no_group_offset(facts: Facts) -> bool:
    """Whether the consumer keeps its own offset. A broadcasting member is checked only until this broker has served it."""
    return facts.own_place or (facts.broadcasting and not facts.served)


def _after_mismatch(facts: Facts, differs: int, index: IndexFacts) -> int | Lookup:
    """The trail proves that the consumer has read another history, which diverges somewhere from `same` to `differs`."""
    common = facts.same
    if facts.log_diverged:
        # A trail is only a sample, so a rewind to `same` repeats messages. If the divergence that the broker has noted lies in the
        # trail's gap, it is the exact place. If not, the consumer comes from yet another history.
        if index.offset_at_divergence is None:
            return Lookup.OFFSET_AT_DIVERGENCE
        if facts.same <= index.offset_at_divergence <= differs:
            common = index.offset_at_divergence
    # The trail shows what was fetched, and a commit may be below that: it must not be raised to `common`. But the group has handled this
    # log's messages below `committed`, so a late commit from the lost log leaves that offset in place.
    return max(min(facts.offset, common), facts.committed)


def _is_trusted(facts: Facts) -> bool:
    """Whether the broker accepts any offset from this client, although the topic has a change."""
    if facts.broadcasting and not facts.deleted_here:
        # Each member keeps its own offsets, so the broker has no commit to check them against. After a known loss, a member without a
        # trail must have its offset from this broker. A mere suspicion would rewind it at each restart of the broker.
        return facts.same > 0 or not facts.log_diverged
    if facts.is_member:
        # A consumer that subscribed after the change has its offsets from this history. A broadcasting member does not: it has loaded
        # them from its own file, which may be older than the topic's deletion.
        subscribed_after_change = 0 < facts.change_ms <= facts.subscribed_ms
        return subscribed_after_change and not facts.broadcasting
    # No heartbeat: this is a tool or a plain pull consumer, which may read anywhere. But after a failover, a consumer of the old master
    # may arrive before its heartbeat, and some of its requests may do so after any restart.
    return not facts.may_precede_heartbeat and not facts.log_diverged


def _without_proof(facts: Facts, index: IndexFacts) -> int | Lookup:
    """The consumer may be older than the change, and no trail covers its offset."""
    if not facts.queue_exists:
        # The topic was created again, or the disk was lost, and no message has arrived since. The next one gets offset 0.
        return 0
    if facts.offset <= facts.committed or facts.given_out:
        return facts.offset

    # The usual case after a restart: the consumer is behind the change. One read shows that, and saves the search for OFFSET_AT_CHANGE.
    if facts.offset > facts.min_offset:
        if index.offset_predates_change is None:
            return Lookup.OFFSET_PREDATES_CHANGE
        if index.offset_predates_change:
            return facts.offset

    # The consumer has read past the change, and not here: at a master that died, or before the power cut or the deletion.
    if index.offset_at_change is None:
        return Lookup.OFFSET_AT_CHANGE
    return min(facts.offset, max(facts.committed, index.offset_at_change))
