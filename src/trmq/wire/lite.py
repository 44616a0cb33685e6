"""Lite topics on the wire: names, headers and bodies, and the queue that a lite topic's messages go to.

Source: ref:features#lite; `LiteUtil`, `LiteShardingImpl`, `LiteSubscriptionDTO`.
"""

from __future__ import annotations

import re
from typing import Literal

from msgspec import field

from trmq.wire.bodies.base import Body
from trmq.wire.bodies.report import OffsetWrapper, TopicOffset
from trmq.wire.headers.base import Header, Int32, Int64

BIND_TOPIC = "lite.bind.topic"
"""An attribute of a group: the parent topic whose lite topics it consumes."""
MODEL = "lite.sub.model"
"""An attribute of a group: "Shared" or "Exclusive"."""
WILDCARD = "lite.sub.wildcard"

# More attributes of a group.
RESET_ON_TAKEOVER = "lite.sub.reset.offset.exclusive"
RESET_ON_UNSUBSCRIBE = "lite.sub.reset.offset.unsubscribe"

EXPIRATION = "lite.topic.expiration"
"""An attribute of a parent topic, in minutes."""
EXPIRED = "trmq.state.lite.expired"
"""An attribute `MS:LOG_OFFSET:MIN_TTL`, which only the broker sets.

A lite topic whose last message is before MS and LOG_OFFSET has expired under earlier settings. MIN_TTL is the `minLiteTTl` that has applied
since.
"""
# The values of an `OffsetOption` of the type POLICY: keep the position, go to the start, go to the end.
POLICY_LAST, POLICY_MIN, POLICY_MAX = range(3)
NAME_CHARS_MAX = 128
_NAME = re.compile(rf"[^$,\s\x00-\x1f]{{1,{NAME_CHARS_MAX}}}")


def check_lite_topic(name: str) -> str | None:
    """Why `name` cannot be a lite topic, or None if it can. Apache uses `$` and `,` as separators."""
    if _NAME.fullmatch(name):
        return None
    return f"lite topic {name[:80]!r} is illegal: use 1 to {NAME_CHARS_MAX} characters without `$`, commas and spaces"


def lmq_name(topic: str, name: str) -> str:
    """Apache's name for the queue of a lite topic."""
    return f"%LMQ%${topic}${name}"


def lite_shard(name_hash: int, count: int) -> int:
    """Which of a route's `count` queues gets the lite topic with this `java_hash`: the jump consistent hash, as Guava computes it."""
    state = name_hash
    chosen = 0
    while True:
        state = (state * 2862933555777941757 + 1) % (1 << 64)
        following = int((chosen + 1) / (((state >> 33) + 1) / (1 << 31)))
        if following >= count:
            return chosen
        chosen = following


class PopLiteMessage(Header):
    """POP_LITE_MESSAGE (200070). Times are in ms.

    The answer has a `PopMessageResponse`; its `order_count_info` has one retry count for each message.
    """

    client_id: str
    consumer_group: str
    topic: str
    max_msg_num: Int32
    invisible_time: Int64
    poll_time: Int64
    born_time: Int64 = 0
    trmq_holder: Int64 | None = None
    """As in `PopMessage`."""


class NotifyUnsubscribeLite(Header):
    """NOTIFY_UNSUBSCRIBE_LITE (200073), from the broker: another client has taken over an exclusive lite topic."""

    lite_topic: str
    consumer_group: str
    client_id: str
    trmq_listed: bool | None = None
    """The notice answers a complete list that still had the name."""


class OffsetOption(Body):
    """Where a group begins in a lite topic to which it subscribes.

    By `type`, the `value` is a `POLICY_` constant, an offset, a number of messages back from the present position, or a time in ms.
    """

    type: Literal["POLICY", "OFFSET", "TAIL_N", "TIMESTAMP"]
    value: Int64 = 0


class LiteSubscription(Body):
    """One change of the set of lite topics to which a client subscribes. `topic` is their parent topic."""

    action: Literal["PARTIAL_ADD", "PARTIAL_REMOVE", "COMPLETE_ADD", "COMPLETE_REMOVE"]
    client_id: str = ""
    group: str = ""
    topic: str = ""
    lite_topic_set: list[str] | None = None
    offset_option: OffsetOption | None = None
    trmq_since_ms: list[Int64] | None = None
    """For each name, when the client subscribed to it, by its own clock. 0 is an unknown time."""


class LiteSubscriptions(Body):
    """Body of LITE_SUBSCRIPTION_CTL (200071)."""

    subscription_set: list[LiteSubscription] = field(default_factory=list)


# --- administration


class GetParentTopicInfo(Header):
    """GET_PARENT_TOPIC_INFO (200075). The answer has a `ParentTopicInfo`."""

    topic: str


class GetLiteTopicInfo(Header):
    """GET_LITE_TOPIC_INFO (200076). The answer has a `LiteTopicInfo`."""

    parent_topic: str
    lite_topic: str


class GetLiteClientInfo(Header):
    """GET_LITE_CLIENT_INFO (200077). The answer has a `LiteClientInfo`."""

    parent_topic: str
    group: str
    client_id: str
    max_count: Int32 = 1000


class GetLiteGroupInfo(Header):
    """GET_LITE_GROUP_INFO (200078). The answer has a `LiteGroupInfo`."""

    group: str
    lite_topic: str | None = None
    top_k: Int32 = 0


class TriggerLiteDispatch(Header):
    """TRIGGER_LITE_DISPATCH (200079)."""

    group: str
    client_id: str | None = None


class BrokerLiteInfo(Body):
    """Body of the answer to GET_BROKER_LITE_INFO (200074). "lmq" is Apache's word for the queue of a lite topic."""

    store_type: str
    max_lmq_num: int
    current_lmq_num: int
    lite_subscription_count: int
    order_info_count: int
    cq_table_size: int
    offset_table_size: int
    event_map_size: int
    topic_meta: dict[str, int]
    group_meta: dict[str, list[str]]


class ParentTopicInfo(Body):
    topic: str
    ttl: int
    lmq_num: int
    lite_topic_count: int
    groups: list[str] | None = None


class ClientGroup(Body):
    client_id: str
    group: str


class LiteTopicInfo(Body):
    parent_topic: str
    lite_topic: str
    subscriber: list[ClientGroup]
    topic_offset: TopicOffset
    sharding_to_broker: bool


class LiteClientInfo(Body):
    parent_topic: str
    group: str
    client_id: str
    last_access_time: int = -1
    last_consume_time: int = 0
    lite_topic_count: int = -1
    lite_topic_set: list[str] | None = None


class LiteLag(Body):
    lite_topic: str
    lag_count: int
    earliest_unconsumed_timestamp: int


class LiteGroupInfo(Body):
    group: str
    parent_topic: str
    lite_topic: str | None = None
    earliest_unconsumed_timestamp: int = -1
    total_lag_count: int = 0
    lite_topic_offset_wrapper: OffsetWrapper | None = None
    lag_count_top_k: list[LiteLag] | None = None
    lag_timestamp_top_k: list[LiteLag] | None = None
