"""When a topic comes to a further broker group, that group learns which stopped consumer groups read the topic.

A running group tells it with its next heartbeat. A stopped one would have no lag there, and so raise no alert.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

from trmq.client.core.broker_groups import BrokerGroups
from trmq.client.core.instance import Instance
from trmq.client.fetch.offsets import store_first
from trmq.errors import RemoteRefused, RouteNotFound, TrmqError
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode, ResponseCode

logger = logging.getLogger("trmq.client")


async def introduce_groups(instance: Instance, groups: BrokerGroups, topic: str, new_masters: Collection[str]) -> None:
    """Give each such group the offset 0 in the first queue of the `new_masters`, where it would begin anyway. A failure is only logged."""
    try:
        brokers = (await instance.route(topic)).brokers
        former = {name: members for name, members in brokers.items() if not set(members.values()) & set(new_masters)}
        answers = await groups.ask(former, RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})
        for group in sorted({name for answer in answers.values() for name in fastjson.loads(answer.body).get("groupList") or ()}):
            fields = {"consumerGroup": group}
            if not await groups.ask(former, RequestCode.GET_CONSUMER_CONNECTION_LIST, fields, nothing=(ResponseCode.CONSUMER_NOT_ONLINE,)):
                for address in new_masters:
                    await _introduce(instance, address, group, topic)
    except RouteNotFound:
        pass  # it is new everywhere
    except TrmqError as error:
        logger.warning(
            "the brokers %s now have topic %s, but their metrics may lack the lag of its offline consumer groups until these groups run "
            "again, because their first offsets could not be stored there; no action is needed: %s",
            ", ".join(new_masters),
            topic,
            error,
        )


async def _introduce(instance: Instance, address: str, group: str, topic: str) -> None:
    place = {"consumerGroup": group, "topic": topic, "queueId": "0"}
    try:  # Apache 4.9 does not tell whether a topic is new, so the group may have consumed it there
        await store_first(instance, address, place)
    except RemoteRefused as error:
        if error.code != ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
            raise
        logger.warning(
            "the offline consumer group %s uses topic %s, but the group does not exist at broker %s, whose metrics therefore lack its "
            "lag: run `trmq group create %s`",
            group,
            topic,
            address,
            group,
        )
