"""Headers of a consumer: pull, offsets, groups, queries for messages.

The numbers in the docstrings are request codes (`wire.codes.RequestCode`).

Source: ref:protocol#11.3. Queue offsets count entries; `ViewMessage.offset` is a log offset.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec

from trmq.errors import RemoteProtocolError

from .base import EnumName, Header, Int32, Int64

# The bits of `PullMessage.sys_flag`.
PULL_COMMIT_OFFSET = 1  # the pull also commits `commit_offset`
PULL_SUSPEND = 2  # the broker may hold the pull until a message arrives
PULL_SUBSCRIPTION = 4  # the pull carries its filter in `subscription`
PULL_LITE = 16  # the pull comes from a lite pull consumer

OTHER_HISTORY = "OFFSET_OF_ANOTHER_HISTORY"
"""Remark of the pull answer that moves a consumer back to where this broker's log diverges from the log that it has read."""
OFFSET_RESET = "OFFSET_RESET"
"""Remark of the pull answer that tells a consumer of an administrator's reset."""

CONFLICTS = "conflicts"
"""A field in the answer to GET_CONSUMER_LIST_BY_GROUP, trmq only: topics on which the members' subscriptions differ."""

ASK_ANOTHER = "trmqAskAnother"
"""A field in a gRPC endpoint's answer to a relayed request: another connection with the same client id may have a better answer."""

LAST_READ = "lastRead"
"""A field in the pulls and commits of trmq's consumers: the trail of messages read (`trmq.wire.trail`). It is absent if the trail is
unknown, or if the broker on this connection knows it already."""
BEGAN_MS = "beganMs"
"""A field in the offset queries of trmq's consumers: since when the group consumes the topic, according to other brokers. An empty value
asks this broker for that time. The answer has the field if the broker knows it."""
PROVISIONAL = "provisional"
"""A field in an offset query: the consumer asks where to start, and accepts a later correction by `EARLIER_MS`. In a commit, the value
"false" makes the start final."""
EARLIER_MS = "earlierMs"
"""A field beside an empty `BEGAN_MS`: the earliest time that any broker has told the consumer."""
OFFSET_CHOSEN = "offsetChosen"
"""A field in the pulls and commits of trmq's clients: the application chose this offset, so it does not come from an older log."""
UNPROVEN = "unproven"
"""A value of `OFFSET_CHOSEN`, from a broker that forwards a request for a static topic's queue. Only a broker that knows of a loss should
doubt this offset."""
CHOSEN_AGO_MS = "chosenAgoMs"
"""A field in the pulls of trmq's readers: how long ago the application chose the offset."""
OWN_PLACE = "ownPlace"
"""A field in the pulls of trmq's readers: return every message, also those that the group has consumed."""


def different_subscriptions(group: str, topics: str) -> str:
    """The warning for `CONFLICTS`, in the logs of the broker and of the members."""
    return (
        f"members of consumer group {group} subscribe to different topics, or with different filters ({topics}): each queue is read by "
        "only one of these consumers, so some messages wait until they agree; unless this is a rollout, give each service a group of "
        "its own"
    )


class PullMessage(Header):
    """11 PULL_MESSAGE, 361 LITE_PULL_MESSAGE: read one queue from `queue_offset`.

    `proxy_froward_client_id` is spelled that way on the wire.
    """

    consumer_group: str
    topic: str
    queue_id: Int32
    queue_offset: Int64
    max_msg_nums: Int32
    sys_flag: Int32
    commit_offset: Int64
    suspend_timeout_millis: Int64
    sub_version: Int64
    subscription: str | None = None
    expression_type: EnumName | None = None
    max_msg_bytes: Int32 | None = None
    last_read: str | None = None
    own_place: bool | None = None
    request_source: Int32 | None = None
    proxy_froward_client_id: str | None = None
    lite_topic: str | None = None


class PullMessageResponse(Header):
    """The answer to a pull, with the response codes 0, 19, 20 and 21. The first four fields are required (ref:protocol#T5)."""

    suggest_which_broker_id: Int64
    next_begin_offset: Int64
    min_offset: Int64
    max_offset: Int64
    offset_delta: Int64 | None = None
    topic_sys_flag: Int32 | None = None
    group_sys_flag: Int32 | None = None
    forbidden_type: Int32 | None = None


class QueryConsumerOffset(Header):
    """14: the group's committed offset."""

    consumer_group: str
    topic: str
    queue_id: Int32
    set_zero_if_not_found: bool | None = None


class UpdateConsumerOffset(Header):
    """15: the group has consumed everything below `commit_offset`."""

    consumer_group: str
    topic: str
    queue_id: Int32
    commit_offset: Int64
    last_read: str | None = None


class OffsetResponse(Header):
    """One queue offset. Answer to 14, 29, 30 and 31."""

    offset: Int64


class GetMaxOffset(Header):
    """30: the next queue offset to be written."""

    topic: str
    queue_id: Int32
    committed: bool | None = None


class GetMinOffset(Header):
    """31: the first queue offset kept."""

    topic: str
    queue_id: Int32


class SearchOffset(Header):
    """29 SEARCH_OFFSET_BY_TIMESTAMP: the queue offset for a store time.

    Read `boundary`, not `boundary_type`. As in Java, anything but "upper" (in any letter case) means LOWER.
    """

    topic: str
    queue_id: Int32
    timestamp: Int64
    boundary_type: str | None = None

    @property
    def boundary(self) -> Literal["LOWER", "UPPER"]:
        return "UPPER" if (self.boundary_type or "").upper() == "UPPER" else "LOWER"


class GetEarliestMsgStoretime(Header):
    """32: store time of the first message kept."""

    topic: str
    queue_id: Int32


class GetEarliestMsgStoretimeResponse(Header):
    """Answer to 32, ms since 1970; -1 when the queue is empty."""

    timestamp: Int64


class UnregisterClient(Header):
    """35: the client leaves; either group may be absent."""

    client_id: str = msgspec.field(name="clientID")
    producer_group: str | None = None
    consumer_group: str | None = None


class HeartbeatResponse(Header):
    """Fields that Apache puts into the answer to 34 HEART_BEAT."""

    is_support_heart_beat_v2: bool | None = msgspec.field(default=None, name="IS_SUPPORT_HEART_BEAT_V2")
    is_sub_change: bool | None = msgspec.field(default=None, name="IS_SUB_CHANGE")


class GetConsumerListByGroup(Header):
    """38: client ids of the group's members."""

    consumer_group: str


class NotifyConsumerIdsChanged(Header):
    """40, broker to consumer, one-way: members joined or left, rebalance now."""

    consumer_group: str


class QueryMessage(Header):
    """12: messages with this key (or UNIQ_KEY, when extFields hold `_UNIQUE_KEY_QUERY`="true"), stored between the times (ms).

    With `trmq_keys`, a trmq broker searches for these keys in place of `key`: see `encode_key_list`. Other brokers ignore the field.
    """

    topic: str
    key: str
    max_num: Int32
    begin_timestamp: Int64
    end_timestamp: Int64
    index_type: str | None = None
    last_key: str | None = None
    unique_key_query: bool | None = msgspec.field(default=None, name="_UNIQUE_KEY_QUERY")
    trmq_keys: str | None = None


def encode_key_list(keys: Iterable[tuple[str, int]]) -> str:
    """Write `trmq_keys`, such as "0:a 4096:b". Each key has the log offset at which its search begins. A key must have no space."""
    return " ".join(f"{start}:{key}" for key, start in keys)


def decode_key_list(text: str, count_max: int) -> list[tuple[str, int]]:
    """Read the first `count_max` keys of `trmq_keys`, each with its log offset. Raises `RemoteProtocolError`."""
    entries = [entry.partition(":") for entry in text.split(" ", count_max)[:count_max]]
    try:
        return [(key, int(start)) for start, _, key in entries]
    except ValueError:
        raise RemoteProtocolError("the field trmqKeys is invalid: each entry must be OFFSET:KEY") from None


class QueryMessageResponse(Header):
    """How far the key index reaches. Answer to 12. `Phyoffset` is spelled that way on the wire.

    `trmq_keys_searched` answers `trmq_keys`: the body has all messages of that many keys, counted from the first.
    """

    index_last_update_timestamp: Int64
    index_last_update_phyoffset: Int64
    trmq_keys_searched: Int32 | None = None


class ViewMessage(Header):
    """33 VIEW_MESSAGE_BY_ID: the record at a log offset.

    With `checked`, a trmq broker refuses to show a damaged record. A slave would take that record for a sign that the logs have diverged.
    """

    offset: Int64
    topic: str | None = None
    checked: bool | None = None


class ResetConsumerClientOffset(Header):
    """220 (broker to client) and 222 INVOKE_BROKER_TO_RESET_OFFSET: reset a group's offsets in a topic."""

    topic: str
    group: str
    timestamp: Int64
    is_force: bool
    queue_id: Int32 | None = None
    offset: Int64 | None = None


class GetConsumerStatus(Header):
    """221 (broker to client) and 223 INVOKE_BROKER_TO_GET_CONSUMER_STATUS: ask a group's members for their offsets in a topic."""

    topic: str
    group: str
    client_addr: str | None = None


class GetConsumerRunningInfo(Header):
    """307: a consumer's status. The broker forwards the request to the named client."""

    consumer_group: str
    client_id: str
    jstack_enable: bool | None = None


class ConsumeMessageDirectly(Header):
    """309: have this client consume this message now."""

    consumer_group: str
    client_id: str | None = None
    msg_id: str | None = None
    broker_name: str | None = None
    topic: str | None = None
    topic_sys_flag: Int32 | None = None
    group_sys_flag: Int32 | None = None
