"""Decides whether a dead letter's copy must take the way for groups that do not read their retry topic.

See `broker/features/pop/resends.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trmq.client.core.broker_groups import BrokerGroups
from trmq.client.core.routes import TopicRoute
from trmq.client.values.messages import Received
from trmq.errors import ConfigError, RemoteRefused
from trmq.message import RETRY_PREFIX, WAIT
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request
from trmq.wire.lite import BIND_TOPIC

TO_ORIGIN = "resend to the original topic (to_origin, --to-origin)"


def is_of_grpc(group: str, members: Mapping[str, Any]) -> bool:
    """Whether the group's members are gRPC's push consumers.

    `members` answers GET_CONSUMER_CONNECTION_LIST. Brokers give gRPC's push consumers the type of those that pull. But only the latter
    subscribe to their retry topic.
    """
    topics = members.get("subscriptionTable") or {}
    is_shared = members.get("messageModel") != "BROADCASTING"
    return bool(topics) and RETRY_PREFIX + group not in topics and is_shared and members.get("consumeType") != "CONSUME_ACTIVELY"


async def needs_way_for_pops(groups: BrokerGroups, route: TopicRoute, group: str, settings: Mapping[str, Any], letter: Received) -> bool:
    """Whether the copy of this dead letter must reach the group without its retry topic.

    `route` is that of the dead letter's original topic. Raises `ConfigError` if the group needs that way, and cannot have it.
    """
    name = letter.queue.broker_name
    retries = RETRY_PREFIX + group
    if name not in route.brokers:
        return False
    broker = {name: route.brokers[name]}

    async def ask(code: int, fields: Mapping[str, str]) -> dict[str, Any]:
        try:
            answers = await groups.ask(broker, code, fields, nothing=(ResponseCode.CONSUMER_NOT_ONLINE,))
        except RemoteRefused as error:
            if not is_unknown_request(error.code, error.remark):
                raise
            return {}
        found: dict[str, Any] = fastjson.loads(answers[name].body) if answers else {}
        return found

    async def has_read(topic: str) -> bool:
        return group in ((await ask(RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})).get("groupList") or ())

    members = await ask(RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": group})
    if members.get("subscriptionTable"):
        only_pops = is_of_grpc(group, members)
    else:  # a consumer that pulls gives a message back, and that sets WAIT=false
        only_pops = letter.properties.get(WAIT) != "false" and not await has_read(retries) and await has_read(route.topic)
    if not only_pops:
        return False
    if not await ask(RequestCode.TRMQ_GET_MESSAGE_FATE, {"topic": route.topic}):  # it came in the same release
        raise ConfigError(
            f"group {group} pops, and broker group {name} runs Apache RocketMQ or an earlier trmq, "
            f"which cannot resend to only that group: {TO_ORIGIN}"
        )
    if settings.get("consumeMessageOrderly") or BIND_TOPIC in (settings.get("attributes") or {}):
        raise ConfigError(f"group {group} pops in order, so it does not read its retry topic and would not get the copy: {TO_ORIGIN}")
    return True
