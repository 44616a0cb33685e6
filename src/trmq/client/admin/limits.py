"""Sets the attributes that limit or pause a group, and that limit a topic. Only trmq's brokers know them.

Apache 5 refuses such an attribute, and Apache 4 drops it without a word. So each change is read back.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeAlias

from trmq.client.core.broker_groups import GroupAddresses, without_master
from trmq.client.core.instance import Instance
from trmq.client.core.routes import MASTER
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused
from trmq.message import AUTO_CREATE_TOPIC, RETRY_PREFIX
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.admin import ONLY_GROUP
from trmq.wire.limits import RATES, SEND_RATE, UNTIL_RESUMED
from trmq.wire.names import is_system_group

logger = logging.getLogger("trmq.client")

CHANGE_S = 25.0
"""A broker answers when its disk and its slaves have the change."""
RATE_MAX = RATES[-1]
NO_LIMITS_THERE = "those brokers have no limits and pauses; replace them with this release of trmq"
Groups: TypeAlias = Mapping[str, GroupAddresses]


def checked_rate(rate: int | None) -> int | None:
    if rate is not None and (type(rate) is not int or rate not in RATES):
        raise ConfigError(f"rate={rate!r}: give a whole number of messages a second, from 1 to {RATE_MAX:,}, or None for no limit")
    return rate


def pause_end_ms(now_ms: int, seconds: float | None) -> int:
    if seconds is not None and not 0 < seconds < math.inf:
        raise ConfigError(f"seconds={seconds!r}: give more than 0, or None for a pause that lasts until resume_group")
    return UNTIL_RESUMED if seconds is None else min(UNTIL_RESUMED, now_ms + math.ceil(seconds * 1000))


async def set_of_group(instance: Instance, groups: Groups, settings: Mapping[str, Any], name: str, value: int | None) -> list[str]:
    """A broker that lacks the group gets it with `settings`, because it would create it without the limit. None removes the attribute."""
    group = settings["groupName"]
    if is_system_group(group):
        raise ConfigError(f"{group} is a system group, which brokers and tools need: limit the group of an application")

    async def read(address: str) -> dict[str, Any] | None:
        answer = await instance.ask(address, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {ONLY_GROUP: group})
        found: dict[str, Any] | None = (fastjson.loads(answer.body).get("subscriptionGroupTable") or {}).get(group)
        return found

    async def change(address: str) -> str | None:
        before = await read(address) or {**settings, "attributes": {}}
        if value is None and name not in (before.get("attributes") or {}):
            return None
        changes = {f"-{name}": ""} if value is None else {f"+{name}": str(value)}
        body = fastjson.dumps({**before, "attributes": changes}, quoted_keys=True)
        if warning := (await instance.ask(address, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, body, timeout=CHANGE_S)).remark:
            logger.warning("%s: %s", address, warning)
        stored: str | None = ((await read(address) or {}).get("attributes") or {}).get(name)
        return stored

    return await _at_masters(groups, f"group {group}", change, value)


async def limit_topic(instance: Instance, groups: Groups, topic: str, rate: int | None) -> list[str]:
    if topic.startswith(RETRY_PREFIX):
        raise ConfigError(f"{topic} is a retry topic, and no retry is refused: limit the group's consumption instead")

    async def read(address: str) -> TopicConfig:
        return decode_body((await instance.ask(address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": "true"})).body, TopicConfig)

    async def change(address: str) -> str | None:
        old = await read(address)
        if rate is None and SEND_RATE not in old.attributes:
            return None
        fields = {
            "topic": topic,
            "defaultTopic": AUTO_CREATE_TOPIC,
            "readQueueNums": str(old.read_queue_nums),
            "writeQueueNums": str(old.write_queue_nums),
            "perm": str(old.perm),
            "order": str(old.order).lower(),
            "topicFilterType": old.topic_filter_type,
            "topicSysFlag": str(old.topic_sys_flag),
            "attributes": f"-{SEND_RATE}" if rate is None else f"+{SEND_RATE}={rate}",
        }
        await instance.ask(address, RequestCode.UPDATE_AND_CREATE_TOPIC, fields, timeout=CHANGE_S)
        return (await read(address)).attributes.get(SEND_RATE)

    return await _at_masters(groups, f"topic {topic}", change, rate)


async def _at_masters(groups: Groups, what: str, change: Callable[[str], Awaitable[str | None]], value: int | None) -> list[str]:
    """`change` returns the attribute as the broker has it afterwards. Returns the broker groups that have taken the change.

    A broker group that cannot take it does not keep it from the others: a pause is most often needed in a hurry."""
    done, unable = list[str](), list[str]()
    if missing := sorted(name for name, members in groups.items() if MASTER not in members):
        if len(missing) == len(groups):
            raise ConnectionLost(without_master(missing), definite=True)
        logger.warning("%s: %s is not changed there; change it again when the master is back", without_master(missing), what)
    for name in sorted(groups.keys() - missing):
        try:
            stored = await change(groups[name][MASTER])
        except RemoteRefused as error:
            if not _is_unknown_there(error):
                raise
            stored = None
        (done if value is None or stored is not None else unable).append(name)
    if unable:
        elsewhere = f", only at {', '.join(done)}" if done else ""
        raise ConfigError(f"{what} is not changed at {', '.join(unable)}{elsewhere}: {NO_LIMITS_THERE}")
    return done


def _is_unknown_there(error: RemoteRefused) -> bool:
    """Apache says "unsupported key", and an earlier trmq "unsupported attribute"."""
    return error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED or "unsupported " in (error.remark or "")
