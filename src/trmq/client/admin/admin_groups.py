"""The calls of `Admin` about consumer groups and their offsets."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from typing import Any

import attrs

from trmq.client.core.routes import TopicRoute
from trmq.client.fetch.offsets import BrokerOffsets
from trmq.client.values.namespace import full_name
from trmq.client.values.options import whole_ms
from trmq.errors import ConfigError, RemoteRefused, RouteNotFound, TrmqError
from trmq.message import DLQ_PREFIX, RETRY_PREFIX, MessageQueue
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.admin import ONLY_GROUP
from trmq.wire.lite import BIND_TOPIC
from trmq.wire.names import check_group
from trmq.wire.retry_policy import listed_policy

from .admin_cluster import require
from .admin_topics import QueueStats, TopicAdmin
from .offset_reset import OffsetReset

logger = logging.getLogger("trmq.client")

DELAY_S_MAX = 365 * 86_400
NEW_GROUP = {
    "brokerId": 0,
    "consumeBroadcastEnable": True,
    "consumeEnable": True,
    "consumeFromMinEnable": True,
    "consumeMessageOrderly": False,
    "consumeTimeoutMinute": 15,
    "groupSysFlag": 0,
    "notifyConsumerIdsChangedEnable": True,
    "retryMaxTimes": 16,
    "retryQueueNums": 1,
    "whichBrokerWhenConsumeSlowly": 1,
}
SETTINGS = (*NEW_GROUP, "attributes", "groupName", "groupRetryPolicy", "subscriptionDataSet")


@attrs.frozen
class QueueProgress:
    """A group's progress in one queue. `lag` messages are not consumed yet. `last_ms`: when the last consumed message was stored."""

    queue: MessageQueue
    broker_offset: int
    consumer_offset: int
    pull_offset: int
    last_ms: int

    @property
    def lag(self) -> int:
        return self.broker_offset - self.consumer_offset


class GroupAdmin(TopicAdmin):
    async def groups(self) -> dict[str, dict[str, Any]]:
        """Settings of every consumer group, by name."""
        return await self._group_table({})

    async def group(self, group: str) -> dict[str, Any] | None:
        """Settings of one consumer group, or None if no broker has it. Unlike `groups`, this needs a right only on that group."""
        return (await self._group_table({ONLY_GROUP: group})).get(group)

    async def _group_table(self, fields: Mapping[str, str]) -> dict[str, dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {}
        for answer in (await self._groups.ask(await self._broker_groups(), RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, fields)).values():
            found |= fastjson.loads(answer.body).get("subscriptionGroupTable") or {}
        return dict(sorted(found.items()))

    async def create_group(
        self, group: str, *, cluster: str | None = None, retry_delays: Sequence[float] | None = None, **settings: Any
    ) -> None:
        """Create or change a group on every master. `settings` use the protocol's names (`retryMaxTimes=3`); other settings stay.

        `retry_delays`: the seconds before the first retry, the second, and so on. The last one repeats. Empty: the delay levels.
        Raises `ConfigError` for an unknown setting.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_group("billing", retryMaxTimes=3, retry_delays=[1, 30])
        ...         print((await mq.admin.group("billing"))["retryMaxTimes"])
        ...         for topic in ("orders", "%DLQ%billing"):
        ...             await mq.admin.create_topic(topic, queues=1)
        ...         await producer.send("orders", b"o-17")
        ...         async with mq.consumer("orders", group="billing", from_where="first") as consumer:
        ...             (member,) = await mq.admin.members("billing")
        ...             print((await mq.admin.running_info("billing", member["clientId"]))["properties"]["PROP_CONSUME_TYPE"])
        ...             await (await anext(consumer)).nack(delay_level=-1)
        ...         await mq.admin.reset_offset("billing", "orders", to_ms=0)
        ...         print(sum(queue.lag for queue in await mq.admin.progress("billing", "orders")), await mq.admin.dead_letters("billing"))
        ...         await mq.admin.delete_group("billing")
        ...         print("billing" in await mq.admin.groups())
        >>> trio.run(main)
        3
        CONSUME_PASSIVELY
        1 1
        False
        """
        require(check_group(group))
        _check_settings(settings)
        if retry_delays is not None:
            if not all(0 <= delay <= DELAY_S_MAX for delay in retry_delays):
                raise ConfigError(f"retry_delays={retry_delays}: give seconds from 0 to {DELAY_S_MAX}")
            settings["groupRetryPolicy"] = listed_policy([round(delay * 1000) for delay in retry_delays])
        if parent := (settings.get("attributes") or {}).get(f"+{BIND_TOPIC}"):
            settings["attributes"] = {**settings["attributes"], f"+{BIND_TOPIC}": full_name(self._instance.namespace, parent)}
        defaults = {**NEW_GROUP, "groupName": group}
        for address in await self._available_masters(cluster, f"group {group}"):
            answer = await self._instance.ask(address, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {ONLY_GROUP: group})
            before = (fastjson.loads(answer.body).get("subscriptionGroupTable") or {}).get(group, defaults)
            body = fastjson.dumps({**before, "attributes": {}, **settings}, quoted_keys=True)  # "attributes" lists only changes
            await self._instance.ask(address, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, body)

    async def delete_group(self, group: str, *, clean_offsets: bool = True, cluster: str | None = None) -> None:
        """Delete a group on every master, with its offsets, retry and dead-letter topics. Raises `ConnectionLost` if a master is down.

        The dead letters stay, with a warning, if the user may not delete their topic.
        """
        require(check_group(group))
        for address in self._groups.every_master(await self._broker_groups(cluster)):
            fields = {"groupName": group, "cleanOffset": "true" if clean_offsets else "false"}
            await self._instance.ask(address, RequestCode.DELETE_SUBSCRIPTIONGROUP, fields, timeout=5.0)
        for topic in (RETRY_PREFIX + group, DLQ_PREFIX + group):
            try:
                await self.delete_topic(topic, cluster=cluster)
            except RouteNotFound:
                pass
            except RemoteRefused as error:
                if error.code != ResponseCode.NO_PERMISSION:
                    raise
                logger.warning("group %s is deleted, but its topic %s stays: %s", group, topic, error.remark)

    async def members(self, group: str) -> list[dict[str, Any]]:
        """The connections of a group's consumers (clientId, clientAddr, language, version); [] when it is offline."""
        found: dict[str, dict[str, Any]] = {}
        answers = await self._groups.ask(
            await self._broker_groups(),
            RequestCode.GET_CONSUMER_CONNECTION_LIST,
            {"consumerGroup": group},
            nothing=(ResponseCode.CONSUMER_NOT_ONLINE,),
        )
        for answer in answers.values():
            for connection in fastjson.loads(answer.body).get("connectionSet") or ():
                found[str(connection["clientId"])] = connection
        return [found[name] for name in sorted(found)]

    async def running_info(self, group: str, client_id: str) -> dict[str, Any]:
        """The state that one consumer reports. A broker relays it."""
        fields = {"consumerGroup": group, "clientId": client_id, "jstackEnable": "false"}
        told = await self._groups.collect(await self._broker_groups(), RequestCode.GET_CONSUMER_RUNNING_INFO, fields, timeout=10.0)
        for answer in told.answers.values():
            found: dict[str, Any] = fastjson.loads(answer.body)
            return found
        raise next(iter(told.failures.values()))

    async def progress(self, group: str, topic: str | None = None) -> list[QueueProgress]:
        """Offsets and lag of every queue the group has consumed from, or of `topic`. Warns if an unknown name is why there is none."""
        fields = {"consumerGroup": group}
        if topic is not None:
            fields["topic"] = topic
        found = []
        answers = await self._groups.ask(
            await self._broker_groups(),
            RequestCode.GET_CONSUME_STATS,
            fields,
            timeout=5.0,
            nothing=(ResponseCode.SYSTEM_ERROR, ResponseCode.TOPIC_NOT_EXIST, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST),
        )
        for answer in answers.values():
            for queue, stats in (fastjson.loads(answer.body).get("offsetTable") or {}).items():
                found.append(_progress(queue, stats))
        with suppress(TrmqError):  # Apache's brokers show a group only to a user who may list all
            if not found and await self.group(group) is None:
                logger.warning("group %s does not exist, so it shows no lag: check its name", group)
            elif not found and topic is not None and topic not in await self.topics():
                logger.warning("topic %s does not exist, so group %s shows no lag in it: check its name", topic, group)
        return sorted(found, key=lambda progress: progress.queue)

    async def dead_letters(self, group: str) -> int:
        """The number of messages in the group's dead-letter topic."""
        try:
            return sum(stats.max_offset - stats.min_offset for stats in await self.topic_stats(DLQ_PREFIX + group))
        except RouteNotFound:
            return 0

    async def _dead_letter_queues(self, group: str) -> list[QueueStats]:
        """A broker creates the topic with the first dead letter, and registers it afterwards. So a missing route does not prove much."""
        topic = DLQ_PREFIX + group
        with suppress(RouteNotFound):
            return await self.topic_stats(topic)
        if (await self._groups.collect(await self._broker_groups(), RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic})).answers:
            await self._until_known(topic, 1)
            with suppress(RouteNotFound):
                return await self.topic_stats(topic)
        return []

    async def _retry_obstacle(self, group: str) -> str | None:
        """Why the group would not get a message that is sent to its retry topic, or None."""
        topic, remedy = RETRY_PREFIX + group, "resend to the original topic (to_origin, --to-origin)"
        answers = await self._groups.ask(await self._broker_groups(), RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})
        if not any(group in (fastjson.loads(answer.body).get("groupList") or ()) for answer in answers.values()):
            return f"no consumer has read {topic}: start a consumer of the group, or {remedy}"
        for member in (await self.members(group))[:1]:
            with suppress(TrmqError):  # not every client reports its state
                if (await self.running_info(group, member["clientId"])).get("properties", {}).get("PROP_CONSUMEORDERLY") == "true":
                    return f"group {group} consumes in order, so a broker makes its retries dead letters: stop its consumers, or {remedy}"
        return None

    async def reset_offset(self, group: str, topic: str, *, to_ms: float, force: bool = True) -> dict[MessageQueue, int]:
        """Move the group to a time in every queue: ms since the epoch, -1 for the end, 0 for the beginning. Returns the new offsets.

        The broker notifies online consumers. The offsets of an offline group are stored directly. Without `force`, offsets only move back.
        Raises `ConnectionLost`, and moves nothing, while a master of the topic is down.
        """
        ms = whole_ms("to_ms", to_ms)
        route = _ordinary(await self.route(topic))
        masters = self._groups.every_master(route.brokers, self._groups.gone(route))
        return await OffsetReset(self._instance, group, route, ms, force).run(masters)

    async def clone_offsets(self, source_group: str, target_group: str, topic: str) -> dict[MessageQueue, int]:
        """Move the target group to the offsets that the source has in the topic, and return them. Its consumers may be online.

        A queue in which the source has no offset stays. Raises `ConfigError` if it has none at all, `RemoteRefused` if the target does not
        exist, and `ConnectionLost` while a master of the topic is down.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         await producer.send("orders", b"o-17")
        ...         for group in ("billing", "billing-v2"):
        ...             await mq.admin.create_group(group)
        ...         await mq.admin.reset_offset("billing", "orders", to_ms=-1)
        ...         print(*(await mq.admin.clone_offsets("billing", "billing-v2", "orders")).values())
        >>> trio.run(main)
        1
        """
        route = _ordinary(await self.route(topic))
        self._groups.every_master(route.brokers, self._groups.gone(route))
        stored, offsets = BrokerOffsets(self._instance, source_group), {}
        for stats in await self.topic_stats(topic):
            if stats.queue in route.subscribe and (offset := await stored.read(stats.queue)) is not None:
                offsets[stats.queue] = min(max(offset, stats.min_offset), stats.max_offset)
        if not offsets:
            raise ConfigError(f"group {source_group} has no offsets in topic {topic}: check both names")
        await OffsetReset(self._instance, target_group, route, -1, True).move(offsets)
        return offsets


def _check_settings(settings: Mapping[str, Any]) -> None:
    """A broker drops a field that it does not know."""
    folded = {name.lower(): name for name in (*SETTINGS, "retry_delays", "cluster")}
    for name in settings:
        if name not in SETTINGS:
            near = get_close_matches(name.lower(), folded, 1)
            remedy = f"did you mean {folded[near[0]]}?" if near else f"the settings are {', '.join(SETTINGS)}"
            raise ConfigError(f"{name} is not a setting of a group; {remedy}")


def _ordinary(route: TopicRoute) -> TopicRoute:
    if route.leaders:
        raise ConfigError(f"{route.topic} is a static topic, and brokers reset only physical queues: let the group's consumers seek")
    return route


def _progress(queue: MessageQueue, stats: Mapping[str, Any]) -> QueueProgress:
    pulled, last_ms = int(stats.get("pullOffset") or 0), int(stats.get("lastTimestamp") or 0)
    return QueueProgress(queue, int(stats["brokerOffset"]), int(stats["consumerOffset"]), pulled, last_ms)
