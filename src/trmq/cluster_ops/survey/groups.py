"""Builds an operator's view of consumer groups: their members, lag and dead letters, and why they do not keep up.

Each broker group tells its part as a `GroupState`. This module joins the parts into rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any

from trmq.client import Client
from trmq.client.admin import BrokerInfo
from trmq.client.admin.group_states import GroupStates
from trmq.client.core.parallel import ask_each
from trmq.client.internals import Internals
from trmq.errors import ConfigError, RouteNotFound
from trmq.message import RETRY_PREFIX
from trmq.runtime.signals import paced
from trmq.wire.group_state import UNKNOWN, GroupState, MemberState
from trmq.wire.names import is_system_group

from .causes import Group, Place, findings, subscriptions_of

NOT_WATCHED = (
    "{brokers} cannot tell whether a queue stands still, who has its lock, whether requests are refused, or how fast the group fails and "
    "catches up: only trmq's brokers from 0.2.0 on track this. The lag there lacks retries that are not due yet."
)
NOT_TOLD = "The owners of the queues at {brokers} are unknown: only the consumers know them there, and not all consumers have answered."


async def group_rows(
    mq: Client, optional: Callable[[str], AbstractContextManager[None]], *, system: bool = False, brokers: Collection[BrokerInfo] = ()
) -> list[dict[str, Any]]:
    """A row for each group. A value stays None if `optional(what)` suppresses the error of its request."""
    brokers = brokers or await mq.admin.cluster()
    sources = await Internals(mq.admin).group_states(brokers)
    answers, failures = await ask_each(sources, lambda broker: sources[broker].of_all())
    for error in failures.values():
        raise error
    states: dict[str, list[GroupState]] = {}
    for state in (state for answer in answers.values() for state in answer or ()):
        states.setdefault(state.group, []).append(state)
    # These broker groups cannot list all consumer groups in one answer, so they are asked for each consumer group.
    one_by_one = [sources[broker] for broker, answer in answers.items() if answer is None]
    settings = await mq.admin.groups() if one_by_one else {}
    routes = Routes(mq)
    rows = []
    async for name in paced(sorted({*states, *settings})):
        if is_system_group(name) and not system:
            continue
        its = states.get(name, [])
        retries = its[0].retries_max if its else settings[name].get("retryMaxTimes")
        row: dict[str, Any] = {"group": name, "members": None, "lag": None, "topics": None, "retries": retries, "dead_letters": None}
        row |= {"age_ms": None, "stuck": False, "findings": []}
        with optional(f"the progress of group {name}"):
            its += [one for source in one_by_one if (one := await source.of_group(name, asks_members=False))]
            if its:
                row |= _summary(Group(await _completed(name, its, sources, routes)))
        rows.append(row)
    return rows


async def group_view(mq: Client, name: str, topic: str | None = None) -> dict[str, Any]:
    """One group with its queues and members. Raises `ConfigError` if it does not exist."""
    sources = await Internals(mq.admin).group_states()
    answers, failures = await ask_each(sources, lambda broker: sources[broker].of_group(name, topic))
    for error in failures.values():
        raise error
    states = [state for state in answers.values() if state is not None]
    if not any(state.topics or state.members for state in states) and await mq.admin.group(name) is None:
        raise ConfigError(f"group {name} does not exist")
    group = Group(await _completed(name, states or [GroupState(name, "")], sources, Routes(mq)))
    found = findings(group)
    stuck = {place.key for finding in found if finding.stuck for place in finding.places}
    places = sorted(group.places, key=lambda place: (place.topic.topic.startswith(RETRY_PREFIX), place.key))
    owned = Counter(place.queue.owner for place in places if not place.topic.topic.startswith(RETRY_PREFIX))
    return _summary(group) | {
        "waiting_retries": group.waiting_retries,
        "rate_limit": max(group.rate_limits.values(), default=None),
        "paused": bool(group.pauses),
        "unknown": _unknown(group),
        "queues": [_queue_row(place) | {"stuck": place.key in stuck} for place in places],
        "members": [_member_row(member) | {"queues": owned[client]} for client, member in sorted(group.members.items())],
    }


class Routes:
    """A cache of the broker groups of each topic, so that each route is asked for only once."""

    def __init__(self, mq: Client) -> None:
        self._mq = mq
        self._known = dict[str, Collection[str]]()

    async def brokers_of(self, topic: str) -> Collection[str]:
        """The broker groups from which consumers can read the topic. Empty for an unknown topic."""
        if topic not in self._known:
            try:
                route = await self._mq.admin.route(topic)
                if route.leaders:  # the queues of a static topic do not name their broker groups
                    self._known[topic] = set(route.brokers)
                else:
                    self._known[topic] = {queue.broker_name for queue in route.subscribe}
            except RouteNotFound:
                self._known[topic] = ()
        return self._known[topic]


async def _completed(name: str, states: list[GroupState], sources: Mapping[str, GroupStates], routes: Routes) -> list[GroupState]:
    """Return the `states` of the consumer group `name`, with the topics added that a broker group has but did not report.

    A broker group does not know that a group consumes a topic if no member has been online since the topic came there. So it is asked for
    each topic that another broker group has reported.
    """
    topics = {topic.topic for state in states for topic in state.topics if not topic.topic.startswith(RETRY_PREFIX)}
    by_broker = {state.broker: state for state in states}
    for broker, source in sources.items():
        state = by_broker.get(broker)
        for topic in sorted(topics.difference(() if state is None else (one.topic for one in state.topics))):
            if broker in await routes.brokers_of(topic) and (more := await source.of_group(name, topic, asks_members=False)):
                if state is None:
                    state = by_broker[broker] = more
                else:
                    state.topics += more.topics
    return list(by_broker.values())


def _summary(group: Group) -> dict[str, Any]:
    """The values that the list of groups and the view of one group have in common."""
    found = findings(group)
    return {
        "members": group.member_count,
        "lag": group.lag,
        "topics": ", ".join(sorted({topic.topic for topic in group.topics if not topic.topic.startswith(RETRY_PREFIX)})),
        "dead_letters": sum(state.dead_letters for state in group.states),
        "age_ms": group.age_ms or None,
        "stuck": any(finding.stuck for finding in found),
        "findings": [finding.as_dict() for finding in found],
    }


def _unknown(group: Group) -> list[str]:
    """Sentences about what the broker groups with a partial state cannot tell."""
    partial = [state for state in group.states if state.is_partial]
    untold = [state for state in partial if state.members and not (state.members_told_queues or state.pops)]
    return [
        text.format(brokers=("Broker group " if text is NOT_WATCHED else "") + ", ".join(state.broker for state in some))
        for text, some in ((NOT_WATCHED, partial), (NOT_TOLD, untold))
        if some
    ]


def _queue_row(place: Place) -> dict[str, Any]:
    queue = place.queue
    return {
        "topic": place.topic.topic,
        "broker": place.broker,
        "queue": queue.queue_id,
        "broker_offset": queue.end,
        "consumer_offset": queue.offset,
        "lag": queue.lag,
        "in_flight": queue.in_flight,
        "age_ms": queue.age_ms if queue.lag and queue.age_ms != UNKNOWN else None,
        "last_ms": queue.last_ms,
        "owner": queue.owner or queue.lock_holder or None,
    }


def _member_row(member: MemberState) -> dict[str, Any]:
    subscriptions = subscriptions_of(member) or None
    return {"client": member.client_id, "address": member.address, "language": member.language, "subscriptions": subscriptions}
