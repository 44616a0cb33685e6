"""Parses and checks the attributes of topics and groups. `+name=value` sets an attribute, and `-name` removes it.

The broker refuses an attribute that it does not implement. So the stored attributes always describe the real behaviour.
Source: `AttributeParser`, `AttributeUtil`, `TopicAttributes`, `SubscriptionGroupAttributes`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TypeAlias

from trmq.errors import RemoteProtocolError
from trmq.message import DLQ_PREFIX, PAUSED, PREPARED, RETRY_PREFIX, SENDS_STATE
from trmq.wire import limits, lite, pop, recall, retention
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode

QUEUE_TYPE = "queue.type"
BATCH_QUEUES = "BatchCQ"
MESSAGE_TYPES = frozenset({"UNSPECIFIED", "NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE", "MIXED"})
BOOLEAN = frozenset({"true", "false"})
Values: TypeAlias = frozenset[str] | range | None
TOPIC_VALUES: dict[str, Values] = {
    QUEUE_TYPE: frozenset({"SimpleCQ", BATCH_QUEUES}),
    "cleanup.policy": frozenset({"DELETE", "COMPACTION"}),
    "message.type": MESSAGE_TYPES,
    retention.RESERVE_TIME: None,  # `check_policy` checks these two
    retention.UNTIL_READ: None,
    lite.EXPIRATION: range(-1, 30 * 24 * 60 + 1),
    lite.EXPIRED: None,
    limits.SEND_RATE: limits.RATES,
    SENDS_STATE: frozenset({PREPARED, PAUSED}),
    recall.MOVED_TIMERS: None,
}
"""The supported topic attributes and their allowed values (None: any)."""
FIXED = {QUEUE_TYPE: "SimpleCQ", "cleanup.policy": "DELETE"}
"""The topic attributes that cannot change, with their defaults."""
GROUP_VALUES: dict[str, Values] = {
    "priority.factor": None,
    lite.BIND_TOPIC: None,
    lite.MODEL: frozenset({"Shared", "Exclusive"}),
    lite.WILDCARD: None,
    lite.RESET_ON_TAKEOVER: BOOLEAN,
    lite.RESET_ON_UNSUBSCRIBE: BOOLEAN,
    "lite.sub.client.quota": range(-1, 1 << 63),  # Apache's proxy applies it
    "lite.sub.client.max.event.cnt": range(10, 1 << 63),  # no event is dropped here, whatever it says
    limits.CONSUME_RATE: limits.RATES,
    limits.PAUSED_UNTIL: limits.PAUSE_ENDS,
    pop.FIFO_UNORDERED: BOOLEAN,
}


def parse(text: str | None) -> dict[str, str]:
    """`+k=v,-k` as {"+k": "v", "-k": ""}. Raises `RemoteProtocolError` (INVALID_PARAMETER) naming the part that is wrong."""
    changes: dict[str, str] = {}
    for part in (text or "").split(","):
        name, mark, value = part.strip().partition("=")
        if not name:
            continue
        if name[0] != ("+" if mark else "-"):
            raise _refused(f"attribute {part!r} must be written +name=value to set or -name to remove")
        if name in changes:
            raise _refused(f"attribute {name[1:]} is given twice")
        changes[name] = value
    return changes


def changed(kept: Mapping[str, str], changes: Mapping[str, str], known: Mapping[str, Values]) -> dict[str, str]:
    """`kept` with `changes` applied; names without a sign are set. Raises `RemoteProtocolError` if `known` forbids one."""
    result = dict(kept)
    for signed, value in changes.items():
        name = signed.lstrip("+-")
        if name not in known:
            raise _refused(f"unsupported attribute {name}; supported are {', '.join(sorted(known))}")
        if signed.startswith("-"):
            result.pop(name, None)
            continue
        values = known[name]
        if isinstance(values, range):
            if not re.fullmatch("-?[0-9]{1,19}", value) or int(value) not in values:
                raise _refused(f"attribute {name}={value} is not supported; it may be a number from {values.start} to {values.stop - 1}")
        elif values is not None and value not in values:
            raise _refused(f"attribute {name}={value} is not supported; it may be {', '.join(sorted(values))}")
        result[name] = value
    return result


def check_fixed(before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Raises `RemoteProtocolError` if a topic changes a `FIXED` attribute. The remark begins like Apache's."""
    for name, default in FIXED.items():
        if before.get(name, default) != after.get(name, default):
            remark = f"attempt to update an unchangeable attribute. key: {name}; create another topic"
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)


def is_mixed(config: TopicConfig | None) -> bool:
    return config is not None and config.attributes.get("message.type") == "MIXED"


def is_compacted(config: TopicConfig | None) -> bool:
    return config is not None and config.attributes.get("cleanup.policy") == "COMPACTION"


def takes_retention(config: TopicConfig) -> bool:
    """Whether the topic may have a retention rule, or be purged.

    Compaction and lite topics may not. They serve messages that are not in their queues, and have their own ways to expire.
    """
    return not is_compacted(config) and config.attributes.get("message.type") != "LITE"


def check_policy(config: TopicConfig, *, static: bool = False) -> None:
    """Raises `RemoteProtocolError` if the topic cannot have its cleanup.policy or its retention."""
    if (complaint := retention.check_retention(config.attributes)) is not None:
        raise _refused(complaint)
    if retention.RetentionRule.of(config.attributes) != retention.NO_RULE and (static or not takes_retention(config)):
        raise _refused(
            f"a compaction, lite or static topic cannot have {retention.RESERVE_TIME} or {retention.UNTIL_READ}: leave these attributes out"
        )
    special = config.attributes.get("message.type") == "LITE" or config.attributes.get(QUEUE_TYPE) == BATCH_QUEUES
    if is_compacted(config) and (special or config.topic_name.startswith((RETRY_PREFIX, DLQ_PREFIX))):
        raise _refused("a retry, dead-letter, lite or batch topic cannot have cleanup.policy=COMPACTION: leave that attribute out")


def _refused(sentence: str) -> RemoteProtocolError:
    return RemoteProtocolError(sentence, ResponseCode.INVALID_PARAMETER)
