"""Asks the members of consumer groups what only they know: whether they consume in order, and how far a broadcasting one has come."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import trio

from trmq.client.core.parallel import ask_together
from trmq.errors import RemoteProtocolError, RemoteRefused, RequestTimeout
from trmq.message import RETRY_PREFIX, MessageQueue
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode

from .broker_group import BrokerGroup, Spans
from .readers import Lag, states_of
from .session import LOOK_S

EMPTY_REPORTS_S = 12.0
"""How long a member with an empty report is asked again.

For ten seconds soon after its first message, Go's client cannot encode its statistics, and reports nothing.
"""


async def running_info(broker: BrokerGroup, group: str, client_id: str) -> dict[str, Any]:
    """Ask a member for its state, through the broker. The result is empty if the member does not report it. Not every client does."""
    fields = {"consumerGroup": group, "clientId": client_id, "jstackEnable": "false"}
    until = trio.current_time() + EMPTY_REPORTS_S
    with suppress(RemoteRefused, RequestTimeout, RemoteProtocolError):
        while not (body := (await broker.ask(RequestCode.GET_CONSUMER_RUNNING_INFO, fields)).body):
            if trio.current_time() >= until:
                return {}
            await trio.sleep(LOOK_S)
        if isinstance(told := fastjson.loads(body), dict):
            return told
    return {}


class Broadcasters:
    """Tracks the lag of the broadcasting members that a drain has seen at one broker group. These members keep their own offsets."""

    def __init__(self) -> None:
        self.lags: dict[str, dict[str, list[Lag]]] = {}
        """By consumer group and client id."""
        self._reports: dict[str, dict[str, dict[str, Any]]] = {}
        """The subscriptions and offsets that each member has last reported, by consumer group and client id."""
        self._sizes: dict[str, int] = {}
        """How many members each group had when it was first seen."""

    async def look(self, broker: BrokerGroup, spans: Spans) -> None:
        """Ask all broadcasting members for their offsets, and update `lags`.

        A member that has left may only be restarting, and returns with another client id. So it counts with its last offsets while its
        group has fewer members than at first.
        """
        online = await _broadcasting_members(broker)
        reports: dict[str, dict[str, dict[str, Any]]] = {group: {} for group in online}

        async def ask(member: tuple[str, str]) -> None:
            group, client_id = member
            told = await running_info(broker, group, client_id) or self._reports.get(group, {}).get(client_id, {})
            subscriptions = told.get("subscriptionSet") or (await broker.tables.connections(group)).subscriptions
            reports[group][client_id] = {"subscriptionSet": subscriptions, "mqTable": told.get("mqTable") or {}}

        await ask_together([(group, client_id) for group, client_ids in online.items() for client_id in client_ids], ask)
        for group, members in reports.items():
            self._sizes[group] = self._sizes.get(group) or len(members)
            if len(members) < self._sizes[group]:
                reports[group] = self._reports.get(group, {}) | members
        self._reports = {group: members for group, members in reports.items() if members}
        self.lags = {
            group: {client_id: await _lags_of_member(broker, group, told, spans) for client_id, told in members.items()}
            for group, members in self._reports.items()
        }

    def behind(self) -> dict[str, int]:
        """The lag of each member that has one, under its description."""
        return {
            f"{client_id} of group {group}": sum(lag.size for lag in lags)
            for group, members in self.lags.items()
            for client_id, lags in members.items()
            if lags
        }


async def _broadcasting_members(broker: BrokerGroup) -> Mapping[str, Collection[str]]:
    """Return the client ids of the broadcasting members, for each consumer group that exists."""
    if (states := await states_of(broker)) is None:
        return {group: online.client_ids if online.broadcasts else () for group, online in (await broker.consumers()).items()}
    found = {state.group: [member.client_id for member in state.members if member.broadcasts] for state in states}
    # A state lists only the first members of a large group.
    return found | {state.group: (await broker.tables.connections(state.group)).client_ids for state in states if state.broadcasts}


async def _lags_of_member(broker: BrokerGroup, group: str, told: Mapping[str, Any], spans: Spans) -> list[Lag]:
    """Return one member's lag in each queue, from its report `told`.

    A member has read nothing of a queue that it does not report. A queue has no lag if the subscription rejects all its unfinished
    messages.
    """
    found = []
    for subscription in told["subscriptionSet"]:
        topic = subscription.get("topic")
        if topic not in broker.topics or topic.startswith(RETRY_PREFIX):
            continue
        for queue_id in range(broker.topics[topic].read_queue_nums):
            span = spans.get((topic, queue_id), range(0))
            reported = told["mqTable"].get(MessageQueue(topic, broker.name, queue_id), {})
            unfinished = range(max(span.start, int(reported.get("commitOffset", 0))), span.stop)
            if await broker.selects_any(subscription, queue_id, unfinished):
                found.append(Lag(group, topic, queue_id, unfinished.start, len(unfinished)))
    return found
