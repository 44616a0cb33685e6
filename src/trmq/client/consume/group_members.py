"""Finds the current members of a consumer group, for rebalancing.

**A client is a member if any master lists it.** A new or restarted broker knows only the members that have found it. With that list alone,
a member would take queues that others consume. Slaves are asked only while no master answers.

Source: `MQClientInstance#findConsumerIdList`, which asks any one broker; ref:client#5.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each, log_level
from trmq.client.core.routes import MASTER, TopicRoute
from trmq.errors import RemoteRefused
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import CONFLICTS

logger = logging.getLogger("trmq.client")


async def group_members(instance: Instance, group: str, route: TopicRoute, on_conflict: Callable[[str], None]) -> set[str] | None:
    """The client ids of the group, from the brokers of `route`. None: no broker answers. Empty: the brokers list no member even after our
    heartbeat, so they refuse the group. `on_conflict(topics)` is called if a broker says that the members' subscriptions differ."""
    there = [
        (number, address)
        for members in route.brokers.values()
        for number, address in members.items()
        if not instance.health.is_lost(address)
    ]
    asked = sorted({address for number, address in there if number == MASTER} or {address for _, address in there})
    found: set[str] = set()

    async def ask(address: str) -> set[str]:
        try:
            answer = await instance.ask(address, RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": group})
        except RemoteRefused:
            return set()  # this broker knows no member of the group
        if topics := answer.ext.get(CONFLICTS):
            on_conflict(topics)
        return set(fastjson.loads(answer.body).get("consumerIdList") or ())

    for attempt in range(2):
        answers, failures = await ask_each(asked, ask)
        for address, error in failures.items():
            logger.log(
                log_level(error),
                "the consumers of group %s could not be listed at %s, so this rebalance lacks that broker's answer: %s",
                group,
                address,
                error,
            )
            instance.health.suspect(address)
            instance.refresh_soon(route.topic)
        asked = list(answers)
        found = found.union(*answers.values())
        if instance.client_id in found:
            return found
        if attempt == 0:  # a restarted broker has forgotten us: send a heartbeat and ask again
            await ask_each(asked, instance.heartbeats.send_to)
    return found if asked else None
