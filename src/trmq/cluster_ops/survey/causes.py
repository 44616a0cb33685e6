"""Finds out why a consumer group does not keep up. `findings` judges the states that the brokers give, without any I/O.

The commands and the console judge the states of all broker groups together. A broker's metrics judge only that broker's state. A queue
*stands* if it has unfinished messages, and its committed offset has not moved for too long.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, NamedTuple

import attrs

from trmq.common.plain_text import count_of
from trmq.message import RETRY_PREFIX
from trmq.wire.group_state import GroupState, MemberState, QueueState, TopicState
from trmq.wire.limits import TURN_S

STUCK_MS = 60_000
"""The shortest time after which a queue counts as standing. A healthy offset can stay for 35 s: a pull that finds nothing for its filter is
held for 30 s, and the commit follows within 5 s."""
TURNS_MIN = 3
"""A slow group serves its queues in turn. A queue stands only after it has missed this many turns."""

# A retry storm needs both in one minute: this number of failures, and this share of the deliveries.
STORM_FAILURES_MIN = 20
STORM_SHARE = 0.5

AT_LIMIT = 0.8
"""A group that finishes this share of its rate limit is slowed by the limit, and not by its handlers."""
NAMED_MAX = 3
"""The most members that one sentence names, and the most findings of one cause."""
YEAR_10000_MS = 253_402_300_800_000
"""A pause with a later end lasts until it is resumed."""
ONE_OFF_PREFIX = "trmq_consume"
"""The prefix of the groups that `trmq consume` makes when it is given none. Nobody waits for them, so they never count as stuck."""


class Cause(StrEnum):
    """The reasons why a group may not keep up, in the order in which they are shown."""

    PAUSED = "paused"
    REFUSED = "refused"
    NO_MEMBER = "no_member"
    DIFFERENT_SUBSCRIPTIONS = "different_subscriptions"
    DEAD_LOCK_HOLDER = "dead_lock_holder"
    MEMBER_STUCK = "member_stuck"
    QUEUE_WITHOUT_OWNER = "queue_without_owner"
    RETRY_STORM = "retry_storm"
    TOO_SLOW = "too_slow"
    LIMITED = "limited"
    MORE_MEMBERS_THAN_QUEUES = "more_members_than_queues"


class Place(NamedTuple):
    """One queue of a consumer group, with its state. `broker` is the name of its broker group."""

    broker: str
    topic: TopicState
    queue: QueueState

    def __str__(self) -> str:
        return f"queue {self.queue.queue_id} of {self.topic.topic} at {self.broker}"

    @property
    def key(self) -> tuple[str, str, int]:
        return self.topic.topic, self.broker, self.queue.queue_id

    @property
    def oldest_message(self) -> dict[str, Any]:
        return {"topic": self.topic.topic, "broker": self.broker, "queue": self.queue.queue_id, "offset": self.queue.offset}


@attrs.frozen
class Finding:
    """One cause that applies to a group, with a description (`text`) and advice (`remedy`) for the operator.

    `stuck` says that messages stay unfinished until somebody acts. `values` are the facts in `text`, for a translation.
    """

    cause: Cause
    stuck: bool
    text: str
    remedy: str
    values: dict[str, Any]
    places: Sequence[Place] = ()
    """The queues that stand still for this cause, the oldest first."""

    def as_dict(self) -> dict[str, Any]:
        found = {"cause": str(self.cause), "stuck": self.stuck, "text": self.text, "remedy": self.remedy, "values": self.values}
        return found | {"message": self.places[0].oldest_message} if self.places else found


class Group:
    """One consumer group, from its state at one or more broker groups."""

    def __init__(self, states: Sequence[GroupState]) -> None:
        self.name = states[0].group
        self.states = states
        self.places = [Place(state.broker, topic, queue) for state in states for topic in state.topics for queue in topic.queues]
        self.topics = [topic for state in states for topic in state.topics]
        self.members: dict[str, MemberState] = {}
        for member in (member for state in states for member in state.members):
            # Several brokers list the same member. Prefer an entry that knows its subscriptions (`digest`).
            if not (known := self.members.get(member.client_id)) or not known.digest:
                self.members[member.client_id] = member
        self.member_count = max(len(self.members), *(state.member_count for state in states))
        self.waiting_retries = sum(state.waiting_retries for state in states)
        self.lag = sum(place.queue.lag for place in self.places) + self.waiting_retries
        self.age_ms = max([0, *(place.queue.age_ms for place in self.places)])
        self.pops = any(state.pops for state in states) or any(place.queue.is_popped for place in self.places)
        self.broadcasts = any(state.broadcasts for state in states)
        self.rate_limits = {state.broker: state.rate_limit for state in states if state.rate_limit}
        self.pauses = {state.broker: state.paused_until_ms for state in states if state.paused_until_ms}

    def standing(self) -> list[Place]:
        """The queues that do not advance although they have work, the oldest first."""
        lagging = [place for place in self.places if place.queue.lag]
        done_per_s = sum(topic.done_per_s for topic in self.topics)
        # The time in which the group, at its present rate, finishes `TURNS_MIN` messages for each lagging queue.
        turns_ms = max(STUCK_MS, TURNS_MIN * 1000 * len(lagging) / done_per_s if done_per_s else 0)
        at_work = {place.queue.owner for place in lagging if place.queue.has_moved and place.queue.still_ms < STUCK_MS}

        def patience_ms(queue: QueueState) -> float:
            """How long the queue's offset may stay where it is.

            A slow member serves its queues in turn, so it gets `turns_ms`. A member that advances in none of its queues gets only
            `STUCK_MS`, however slow the group is.
            """
            return turns_ms if queue.is_popped or not queue.owner or queue.owner in at_work else STUCK_MS

        # Under a rate limit, the queues take turns at their broker. The wait for a turn is nobody's fault.
        in_line = Counter(place.broker for place in lagging)
        waits_ms = {broker: TURNS_MIN * 1000 * in_line[broker] * max(TURN_S, 1 / rate) for broker, rate in self.rate_limits.items()}
        found = (place for place in lagging if _stands_still(place, patience_ms(place.queue) + waits_ms.get(place.broker, 0)))
        return sorted(found, key=lambda place: -place.queue.age_ms)


def _stands_still(place: Place, patience_ms: float) -> bool:
    """Whether the queue has a lag, and both its offset and its oldest message have waited for at least `patience_ms`.

    A popped queue must also be held by a consumer, or be left without deliveries.
    """
    queue = place.queue
    if not queue.lag or min(queue.still_ms, queue.age_ms) < patience_ms:
        return False
    if not queue.is_popped:
        return True
    # A popped message that waits for its retry holds the offset back, while the later ones are consumed as usual.
    is_left_alone = not place.topic.deliveries and (queue.ready_age_ms >= STUCK_MS or not queue.in_flight)
    return _is_held(place) or is_left_alone


def _is_held(place: Place) -> bool:
    """Whether a consumer has the oldest message, or an orderly queue waits for it."""
    queue = place.queue
    if not queue.is_popped:
        return bool(queue.owner and queue.in_flight)
    # The oldest message blocks an orderly queue, and later messages wait behind it.
    if queue.attempts and queue.ready:
        return True
    # A simple consumer may have given the message back with a long delay. So it counts only if that consumer takes nothing else.
    return queue.held_ms >= STUCK_MS and (queue.is_pushed or (queue.ready > 0 and not place.topic.deliveries))


def findings(group: Group) -> list[Finding]:
    """Return all causes that apply to the group. A cause that explains a standing queue hides the later causes of that queue."""
    standing = group.standing()
    found = [*_refused(group, standing)]
    if absent := [*_no_member(group, standing)]:
        # If refusals explain all standing queues, the missing members are not reported as a second cause.
        is_explained = bool(found) and len(standing) == sum(len(finding.places) for finding in found)
        found += [] if is_explained else absent
    else:
        found += _different_subscriptions(group, standing)
        found += _dead_lock_holders(group)
        explained = {place.key for finding in found for place in finding.places}
        found += _standing(group, [place for place in standing if place.key not in explained])
        found += _retry_storm(group)
        found += _too_slow(group, standing)
        found += _idle_members(group)
    found = [*_paused(group), *found, *_limited(group)]
    # Nobody waits for a one-off group, or for a group that is paused at all its brokers.
    if group.name.startswith(ONE_OFF_PREFIX) or len(group.pauses) == len(group.states):
        return [attrs.evolve(finding, stuck=False) for finding in found]
    return found


def _paused(group: Group) -> Iterator[Finding]:
    if not group.pauses:
        return
    last_ms = max(group.pauses.values())
    until_ms = None if last_ms >= YEAR_10000_MS else last_ms
    only = _only(group, group.pauses)
    end = "" if until_ms is None else f" until {datetime.fromtimestamp(until_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
    text = f"The group is paused{end}{f', but only at {only}' if only else ''}, and its lag is {group.lag:,}."
    remedy = f"To end the pause{' earlier' if end else ''}, run `trmq group resume {group.name}`."
    yield Finding(Cause.PAUSED, False, text, remedy, {"until_ms": until_ms, "only": only, "lag": group.lag})


def _limited(group: Group) -> Iterator[Finding]:
    """Report the group's rate limits, and whether messages arrive faster than the limits allow."""
    if not (rates := group.rate_limits):
        return
    rate = max(rates.values())
    only = _only(group, rates)
    if only or len(set(rates.values())) > 1:
        where = ", ".join(f"{rate:,} at {broker}" for broker, rate in sorted(rates.items()))
        text = f"The group is limited to these numbers of messages a second: {where}{', and not elsewhere' if only else ''}."
    else:
        where = ""
        text = f"The group is limited to {count_of(rate, 'message')} a second{' at each broker group' if len(rates) > 1 else ''}."
    new = sum(place.in_per_s for state in group.states if state.rate_limit for place in state.topics)
    falls_behind = bool(group.lag) and new > sum(rates.values()) and any(map(_is_at_limit, group.states))
    text += f" {_rate(new)} arrive each second, so the group never catches up." if falls_behind else ""
    remedy = f"To change that, run `trmq group limit {group.name} RATE`, or give none as the rate."
    yield Finding(Cause.LIMITED, False, text, remedy, {"rate": rate, "where": where, "in_per_s": new if falls_behind else None})


def _is_at_limit(state: GroupState) -> bool:
    return 0 < AT_LIMIT * state.rate_limit <= sum(topic.done_per_s for topic in state.topics)


def _only(group: Group, brokers: Collection[str]) -> str:
    """Name the broker groups `brokers` in one text. It is empty if they are all the broker groups of `group`."""
    return ", ".join(sorted(brokers)) if len(brokers) < len(group.states) else ""


def _refused(group: Group, standing: list[Place]) -> Iterator[Finding]:
    """Report that the brokers refuse the group: because of a setting, or by access control."""
    if by_setting := [topic.refusal for topic in group.topics if topic.refusal]:
        places = [place for place in standing if place.topic.refusal]
        reason = places[0].topic.refusal if places else by_setting[0]
        remedy = "Change that setting with `trmq group create`, `trmq topic create` or `trmq config set`."
        yield Finding(
            cause=Cause.REFUSED,
            stuck=bool(places),
            text=f"The brokers refuse the group's requests: {reason}.",
            remedy=remedy,
            values={"reason": reason},
            places=places,
        )
    # Anybody can name a group in a request. So a refusal explains only a group without members, and queues that no member holds.
    refusing = {state.broker: state.refusal for state in group.states if state.refusal}
    places = [place for place in standing if place.broker in refusing and not (place.topic.refusal or _is_held(place))]
    if refusing and (places or not group.member_count):
        reason = next(iter(refusing.values()))
        remedy = (
            "Check the consumer's user and password, and give the user the permission Sub on the group and its topics (`trmq user show`)."
        )
        yield Finding(
            cause=Cause.REFUSED,
            stuck=bool(places),
            text=f"Access control refuses the group's requests: {reason}.",
            remedy=remedy,
            values={"reason": reason},
            places=places,
        )


def _no_member(group: Group, standing: list[Place]) -> Iterator[Finding]:
    """Report a group that has a lag and no member."""
    is_read_anyway = any(topic.deliveries for topic in group.topics) and any(place.queue.is_popped for place in group.places)
    if group.member_count or not group.lag or (is_read_anyway and not standing):  # a client that pops may send no heartbeats
        return
    if group.name.startswith(ONE_OFF_PREFIX):
        remedy = f"The group is left over from `trmq consume`. Remove it with `trmq group delete {group.name} --yes`."
    else:
        remedy = f"Start the group's consumers. If the group is no longer needed, run `trmq group delete {group.name} --yes`."
    is_stuck = bool(standing) or (any(state.is_partial for state in group.states) and group.age_ms >= STUCK_MS)
    text = f"No consumer is online, and {count_of(group.lag, 'message waits', 'messages wait')}."
    yield Finding(cause=Cause.NO_MEMBER, stuck=is_stuck, text=text, remedy=remedy, values={"lag": group.lag}, places=standing)


def _different_subscriptions(group: Group, standing: list[Place]) -> Iterator[Finding]:
    """Report members whose topics or filters differ. In a group that broadcasts, they may differ."""
    members = [member for member in group.members.values() if member.digest]
    if group.broadcasts:
        return
    # Members that pop may have different topics: each pops only its own, and an endpoint may not have seen them all. But their filters for
    # one topic must be equal, or some messages wait for one kind of member.
    if group.pops:
        first: dict[str, MemberState] = {}
        pairs = ((first.setdefault(topic, member), member, topic) for member in members for topic in member.filters)
        differing = next(([one, other] for one, other, topic in pairs if one.filters[topic] != other.filters[topic]), [])
    else:
        differing = list({member.digest: member for member in members}.values())
    waiting = [place for place in group.places if place.queue.waits_for_member]
    waits = f" Messages wait in {_some(waiting)}." if waiting else ""
    values = {"waiting": len(waiting)}
    if len(differing) > 1:
        shown = {member.client_id: subscriptions_of(member) for member in differing[:NAMED_MAX]}
        each = "; ".join(f"{client} has {text}" for client, text in shown.items())
        text = f"The group's consumers have different subscriptions, and a message waits for a consumer that wants it: {each}.{waits}"
        remedy = "Finish the rollout. If this is none, give all consumers the same topics and filters, or each service a group of its own."
        topics = {topic for member in differing for topic in member.filters}
        unread = {topic for topic in topics if not group.pops and any(topic not in member.filters for member in differing)}
        places = [place for place in standing if place.topic.topic in unread or place.queue.waits_for_member]
        yield Finding(Cause.DIFFERENT_SUBSCRIPTIONS, True, text, remedy, values | {"members": shown}, places)
    elif waiting:
        absent = sorted({f"{place.topic.topic} ({text})" for place in waiting for text in place.topic.absent_filters})[:NAMED_MAX]
        if absent:
            text = f"A consumer with another filter has left the group, and may be restarting: {', '.join(absent)}.{waits}"
            remedy = "Wait: the group goes on without that consumer within ten minutes. To end the wait sooner, restart another consumer."
        else:
            text = f"A reader of the group has another filter than its consumers, and may skip none of their messages.{waits}"
            remedy = "Give that reader a group of its own."
        places = [place for place in standing if place.queue.waits_for_member]
        yield Finding(Cause.DIFFERENT_SUBSCRIPTIONS, False, text, remedy, values | {"members": {}, "absent": absent}, places)


def subscriptions_of(member: MemberState) -> str:
    """Describe a member's subscriptions, such as "orders, payments (paid || refunded)"."""
    return ", ".join(topic if text == "*" else f"{topic} ({text})" for topic, text in member.filters.items())


def _dead_lock_holders(group: Group) -> Iterator[Finding]:
    """Report the clients that are not members, but still hold the locks of queues with a lag.

    A queue with an owner does not count: after a failover, a living holder pulls before its next heartbeat makes it a member.
    """
    by_holder: dict[str, list[Place]] = {}
    for place in group.places:
        queue = place.queue
        if queue.lag and queue.lock_holder and queue.lock_holder not in group.members and not queue.owner:
            by_holder.setdefault(queue.lock_holder, []).append(place)
    if len(group.members) < group.member_count:  # the holder may be one of those that are not listed
        return
    for holder, places in list(by_holder.items())[:NAMED_MAX]:
        left_ms = max(place.queue.lock_left_ms for place in places)
        text = f"{holder} has left the group, but still has the lock of {_some(places)}."
        remedy = (
            f"Wait: the lock expires in {duration(left_ms)}. If the lock comes back, stop that process, because it still renews its locks."
        )
        yield Finding(
            cause=Cause.DEAD_LOCK_HOLDER,
            stuck=True,
            text=text,
            remedy=remedy,
            values={"client": holder, "left_ms": left_ms} | _values(places),
            places=places,
        )


def _standing(group: Group, standing: list[Place]) -> Iterator[Finding]:
    """Explain the remaining standing queues: either a member is stuck, or no member fetches them.

    A member that is stuck in one queue may have stopped fetching its others, because its cache is full. So those count for that member too.
    """
    holders = {place.queue.owner for place in standing if _is_held(place)} - {""}
    by_owner: dict[str, list[Place]] = {}
    left_alone: list[Place] = []
    for place in sorted(standing, key=lambda place: not _is_held(place)):
        if _is_held(place) or place.queue.owner in holders or place.queue.owner_only_commits:
            by_owner.setdefault(place.queue.owner, []).append(place)
        else:
            left_alone.append(place)
    for owner, places in list(by_owner.items())[:NAMED_MAX]:
        yield _member_stuck(group, owner, places)
    # At Apache's broker, only the members can tell their queues. `QueueState.owner` has their answers, if all have answered.
    told = {state.broker for state in group.states if state.is_partial and state.members_told_queues}
    left_alone += [place for place in group.places if place.broker in told and not place.queue.owner and place.queue.age_ms >= STUCK_MS]
    if left_alone:
        lag = sum(place.queue.lag for place in left_alone)
        text = f"No consumer fetches {_some(left_alone)}, where {count_of(lag, 'message waits', 'messages wait')}."
        if group.pops:
            remedy = (
                "Check that a consumer subscribes to that topic and still receives. A consumer whose handlers all hang stops receiving."
            )
        else:
            remedy = (
                "Check that all consumers have equal subscriptions and allocation strategies, different ids, and reach that broker. After "
                "a skip, a reset or a reconnection, also look for a consumer that hangs with a full cache."
            )
        yield Finding(
            cause=Cause.QUEUE_WITHOUT_OWNER,
            stuck=True,
            text=text,
            remedy=remedy,
            values={"lag": lag} | _values(left_alone),
            places=left_alone,
        )


def _member_stuck(group: Group, owner: str, places: list[Place]) -> Finding:
    """Build the finding for one stuck member. It describes the first of `places`, and counts the others."""
    first = places[0]
    queue = first.queue
    who = owner or "A member"
    still_ms = queue.held_ms if queue.held_ms >= STUCK_MS else min(queue.still_ms, queue.age_ms)
    more = f" {count_of(len(places) - 1, 'more queue of it stands', 'more queues of it stand')} still." if len(places) > 1 else ""
    attempt = f", in attempt {queue.attempts}" if queue.attempts > 1 else ""
    text = f"{who} holds {first} and has not advanced for {duration(still_ms)}: it is stuck at offset {queue.offset}{attempt}.{more}"
    look = f"trmq message get --topic {first.topic.topic} --queue {first.broker}/{queue.queue_id} --offset {queue.offset}"
    remedy = (
        f"The consumer's handler hangs, fails or does not commit. Look at that consumer's log and threads, and at the message: `{look}`."
    )
    values = {"client": owner, "still_ms": still_ms, "offset": queue.offset, "attempts": queue.attempts} | _values(places)
    if queue.owner_only_commits:
        values["only_commits"] = True
        remedy = (
            "The consumer commits offsets of this queue, but fetches nothing from this broker: its cache is full because its handler "
            "hangs, it has paused the queue, or its pulls are refused. Look at that consumer's log and threads."
        )
    return Finding(Cause.MEMBER_STUCK, True, text, remedy, values, places)


def _retry_storm(group: Group) -> Iterator[Finding]:
    """Report that a large share of the last minute's deliveries has failed."""
    failures = sum(topic.failures for topic in group.topics)
    deliveries = sum(topic.deliveries for topic in group.topics)
    if failures >= max(STORM_FAILURES_MIN, STORM_SHARE * deliveries):
        deliveries = max(deliveries, failures)
        text = f"{failures:,} of {deliveries:,} deliveries have failed in the last minute, and are retried."
        remedy = f"Look at the handlers' errors. A message that fails all its retries becomes a dead letter: `trmq dlq list {group.name}`."
        yield Finding(Cause.RETRY_STORM, False, text, remedy, {"failures": failures, "deliveries": deliveries})


def _too_slow(group: Group, standing: list[Place]) -> Iterator[Finding]:
    """Report queues that advance but are behind, and estimate when the group catches up.

    A queue is behind if a message has waited long for its first delivery, or for its turn in a consumer's cache. Retry topics do not count,
    and neither do brokers at which the group is paused or at its rate limit.
    """
    stands = {place.key for place in standing}
    held_back = {state.broker for state in group.states if state.paused_until_ms or _is_at_limit(state)}
    behind = [
        place
        for place in group.places
        if place.key not in stands
        and place.broker not in held_back
        and place.topic.done_per_s
        and (place.queue.has_moved or place.queue.is_popped)
        and not place.topic.topic.startswith(RETRY_PREFIX)
        and (place.queue.ready_age_ms if place.queue.is_popped else place.queue.age_ms) >= STUCK_MS
    ]
    if not behind:
        return
    topics = {(place.broker, place.topic.topic): place.topic for place in behind}
    done = sum(topic.done_per_s for topic in topics.values())
    new = sum(topic.in_per_s for topic in topics.values())
    lag = sum(place.queue.lag for place in group.places if (place.broker, place.topic.topic) in topics and place.key not in stands)
    catch_up_ms = int(1000 * lag / (done - new)) if done > new else None
    outlook = "so it never catches up" if catch_up_ms is None else f"so it catches up in about {duration(catch_up_ms)}"
    text = (
        f"The group is too slow for its lag of {lag:,}: it finishes {_rate(done)} messages a second while {_rate(new)} arrive, {outlook}."
    )
    is_full = not group.pops and group.member_count >= _most_queues(group)
    remedy = "Make the handlers faster, or give them more threads." if is_full else "Add consumers, or give them more threads."
    yield Finding(Cause.TOO_SLOW, False, text, remedy, {"lag": lag, "done_per_s": done, "in_per_s": new, "catch_up_ms": catch_up_ms})


def _idle_members(group: Group) -> Iterator[Finding]:
    """Report that a group has more members than queues, unless it pops or broadcasts.

    Each topic's queues go to the first members, so the topic with the most queues decides.
    """
    queues = _most_queues(group)
    if 0 < queues < group.member_count and not (group.pops or group.broadcasts):
        idle = group.member_count - queues
        text = f"The group has {group.member_count} consumers but only {count_of(queues, 'queue')}, so {count_of(idle, 'is', 'are')} idle."
        remedy = "Give the topic more queues (`trmq topic create --queues`), or run fewer consumers."
        yield Finding(Cause.MORE_MEMBERS_THAN_QUEUES, False, text, remedy, {"members": group.member_count, "queues": queues})


def _most_queues(group: Group) -> int:
    """The number of queues of the group's largest topic, over all broker groups. Retry topics do not count."""
    counts = Counter[str]()
    for topic in group.topics:
        if not topic.topic.startswith(RETRY_PREFIX):
            counts[topic.topic] += topic.queue_count
    return max(counts.values(), default=0)


def _some(places: Sequence[Place]) -> str:
    return f"{places[0]} and {count_of(len(places) - 1, 'other queue')}" if len(places) > 1 else str(places[0])


def _values(places: Sequence[Place]) -> dict[str, Any]:
    return {"topic": places[0].topic.topic, "broker": places[0].broker, "queue": places[0].queue.queue_id, "queues": len(places)}


def _rate(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 10 else f"{per_s:.2g}"


def duration(ms: float) -> str:
    """Format a duration in the largest unit of which it has at least two: "90 s", "3 min"."""
    for unit, unit_ms in ("days", 86_400_000), ("h", 3_600_000), ("min", 60_000):
        if ms >= 2 * unit_ms:
            return f"{ms / unit_ms:.0f} {unit}"
    return f"{ms / 1000:.0f} s"
