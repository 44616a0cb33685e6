"""Previews changes of a topic, a consumer group or its offsets for an operator, and moves offsets no further than their preview said."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trmq.client import Client
from trmq.client.admin import QueueStats
from trmq.client.admin.admin import NEW_GROUP, NEW_TOPIC_QUEUES
from trmq.client.core.routes import TopicRoute
from trmq.client.internals import Internals
from trmq.errors import ConfigError, RouteNotFound
from trmq.message import READ, WRITE, MessageQueue
from trmq.wire.limits import SEND_RATE, GroupLimit, number_of
from trmq.wire.names import check_group, check_topic
from trmq.wire.retry_policy import UNUSED

Row = dict[str, Any]
MESSAGE_TYPE = "message.type"
GROUP_SETTINGS = {
    "retries": "retryMaxTimes",
    "enabled": "consumeEnable",
    "orderly": "consumeMessageOrderly",
    "broadcast": "consumeBroadcastEnable",
}
"""The name of a setting in a row -> its name in the broker's table of groups."""


async def masters_of(mq: Client, topic: str) -> dict[str, str]:
    """The address of each master that has the topic. Raises `ConnectionLost` while one is down."""
    return await Internals(mq.admin).every_master(route=await mq.admin.route(topic))


# --- offsets


async def readable_queues(mq: Client, topic: str) -> list[QueueStats]:
    """The offsets of each readable queue of the topic. Raises like `_movable`."""
    readable = set((await _movable(mq, topic)).subscribe)
    return [one for one in await mq.admin.topic_stats(topic) if one.queue in readable]


async def _movable(mq: Client, topic: str) -> TopicRoute:
    """Return the topic's route, after checking that a group's offsets in it can be moved.

    Raises `ConfigError` for a static topic or one without readable queues, and `ConnectionLost` while a master is down.
    """
    route = await mq.admin.route(topic)
    await Internals(mq.admin).every_master(route=route)
    if route.leaders:
        raise ConfigError(f"{topic} is a static topic, and brokers reset only physical queues: let the group's consumers seek")
    if not route.subscribe:
        raise ConfigError(f"topic {topic} has no readable queue, so its offsets cannot be reset: first give the topic the read permission")
    return route


async def preview_moves(mq: Client, group: str, topic: str, targets: Mapping[MessageQueue, int]) -> list[Row]:
    """For each queue, count the stored messages that the group would skip or get again if its offset moved to the target.

    The group's filter may leave some of them out. The messages in `fetched` come again too: members have them or have finished them, but an
    earlier message holds the committed offset back.

    Raises `ConfigError` for a group that broadcasts, an unknown queue, or a target outside its queue.
    """
    if any(answer.get("messageModel") == "BROADCASTING" for answer in await Internals(mq.admin).connections(group)):
        raise ConfigError(
            f"the consumers of group {group} broadcast, so each keeps its own offsets, which cannot be reset here: let them seek in the "
            "application"
        )
    stats = {one.queue: one for one in await readable_queues(mq, topic)}
    progress = await mq.admin.progress(group, topic)
    offsets = {one.queue: one.consumer_offset for one in progress}
    pulled = {one.queue: one.pull_offset for one in progress}
    rows = []
    for queue, target in sorted(targets.items()):
        name = f"queue {queue.queue_id} of topic {topic} on broker {queue.broker_name}"
        if queue not in stats:
            raise ConfigError(f"there is no readable {name}: the topic's page lists its queues")
        first = stats[queue].min_offset
        end = stats[queue].max_offset
        if not first <= target <= end:
            raise ConfigError(f"{name} has no offset {target}: choose one from {first} to {end}")
        current = min(max(offsets.get(queue, 0), first), end)
        counts = {"skipped": max(0, target - current), "repeated": max(0, current - target)}
        counts["fetched"] = max(0, min(pulled.get(queue, 0), end) - max(current, target))
        rows.append({"broker": queue.broker_name, "queue": queue.queue_id, "current": current, "target": target, **counts})
    return rows


async def move_offsets(mq: Client, group: str, topic: str, planned: Mapping[MessageQueue, tuple[int, int]]) -> list[Row]:
    """Move the group's offsets as a preview has shown, and return the rows of the moves that were made.

    `planned` has the preview's current offset and target for each queue. If a move was to skip messages and the group has passed its target
    since, that queue is left alone.

    If the group has gone back since, as after another reset, a move may skip messages that the preview did not count. Then nothing moves,
    and this raises `ConfigError`.
    """
    made = {}
    for row in await preview_moves(mq, group, topic, {queue: target for queue, (_, target) in planned.items()}):
        queue = MessageQueue(topic, row["broker"], row["queue"])
        previewed, target = planned[queue]
        if row["skipped"] > max(0, target - previewed):
            raise ConfigError(
                f"group {group} has a lower offset in queue {queue.queue_id} than in the preview, so nothing was moved: preview again"
            )
        if target < previewed or not row["repeated"]:
            made[queue] = row
    route = await _movable(mq, topic)
    await Internals(mq.admin).move_offsets(group, route, {queue: row["target"] for queue, row in made.items()})
    return list(made.values())


# --- settings


async def topic_settings(mq: Client, topic: str) -> Row | None:
    """The topic's settings, as the first of its broker groups has them. None if the topic does not exist."""
    try:
        route = await mq.admin.route(topic)
    except RouteNotFound:
        return None
    addresses = [members[min(members)] for _, members in sorted(route.brokers.items()) if members]
    if not addresses or (config := await Internals(mq.admin).topic_config(addresses[0], topic)) is None:
        return None
    shape = {"queues": config.write_queue_nums, "perm": config.perm & (READ | WRITE), "type": config.attributes.get(MESSAGE_TYPE)}
    return shape | {"send_rate": number_of(config.attributes, SEND_RATE)}


def group_settings(stored: Mapping[str, Any], now_ms: int) -> Row:
    """Turn a broker's entry for a consumer group into a row of settings.

    `retry_delays` are seconds. They are empty for the delay levels, and None for an exponential policy.
    """
    policy = stored.get("groupRetryPolicy") or {}
    listed = (policy.get("customizedRetryPolicy") or {}).get("next") or []
    delays = None if policy.get("type") == "EXPONENTIAL" else [ms / 1000 for ms in listed[UNUSED:] or listed[-1:]]
    limit = GroupLimit.of(stored.get("attributes") or {}).at(now_ms)
    return {name: stored.get(key) for name, key in GROUP_SETTINGS.items()} | {"retry_delays": delays} | limit._asdict()


async def preview_topic(mq: Client, topic: str, wanted: Row) -> Row:
    """Preview the creation or change of a topic, as `_preview` does. `kept` counts the messages in the queues that are taken away."""
    if problem := check_topic(topic):
        raise ConfigError(problem)
    before = await topic_settings(mq, topic)
    kept = (await mq.admin.hidden(topic, wanted["queues"]))[1] if before else 0
    brokers = list(await masters_of(mq, topic)) if before else await _all_brokers(mq)
    return _preview(before, {"queues": NEW_TOPIC_QUEUES, "perm": READ | WRITE, "type": None, "send_rate": 0}, wanted, brokers) | {
        "kept": kept
    }


async def preview_group(mq: Client, group: str, wanted: Row) -> Row:
    """Preview the creation or change of a consumer group, as `_preview` does."""
    if problem := check_group(group):
        raise ConfigError(problem)
    stored = await mq.admin.group(group)
    now_ms = Internals(mq.admin).wall_ms()
    before = None if stored is None else group_settings(stored, now_ms)
    # Only a new group needs all masters. An operator must be able to pause an existing group during an outage.
    brokers = list(await Internals(mq.admin).all_groups()) if before else await _all_brokers(mq)
    return _preview(before, group_settings(NEW_GROUP, now_ms), wanted, brokers)


async def _all_brokers(mq: Client) -> list[str]:
    """The names of all broker groups. Raises `ConnectionLost` if one has no master."""
    return list(await Internals(mq.admin).every_master())


def _preview(before: Row | None, defaults: Row, wanted: Row, brokers: list[str]) -> Row:
    """The settings `before` and `after` a change, and the broker groups that get it (`brokers`).

    `before` is None for something new, which starts from `defaults`. A value of None in `wanted` leaves that setting as it is.
    """
    after = (before or defaults) | {name: value for name, value in wanted.items() if value is not None}
    return {"before": before, "after": after, "brokers": brokers}
