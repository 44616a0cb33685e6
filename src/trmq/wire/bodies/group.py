"""JSON bodies of consumer groups: their configuration and offsets, also as kept in config/*.json.

Source: ref:protocol#10.
"""

from __future__ import annotations

from typing import Any

from msgspec import UNSET, UnsetType, field

from trmq.wire.headers.base import Int64

from .base import Body
from .route import DataVersion


class SubscriptionGroupConfig(Body):
    """A consumer group's configuration on a broker, with Java's defaults."""

    group_name: str
    consume_enable: bool = True
    consume_from_min_enable: bool = True
    consume_broadcast_enable: bool = True
    consume_message_orderly: bool = False
    retry_queue_nums: int = 1
    retry_max_times: int = 16
    group_retry_policy: dict[str, Any] = field(default_factory=lambda: {"type": "CUSTOMIZED"})
    broker_id: int = 0
    which_broker_when_consume_slowly: int = 1
    notify_consumer_ids_changed_enable: bool = True
    group_sys_flag: int = 0
    consume_timeout_minute: int = 15
    subscription_data_set: list[Any] | UnsetType | None = UNSET
    attributes: dict[str, str] = field(default_factory=dict)


class SubscriptionGroupList(Body):
    """Body of UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST (225)."""

    group_config_list: list[SubscriptionGroupConfig]


class DeleteGroupList(Body):
    """Body of DELETE_SUBSCRIPTION_GROUP_LIST (5003)."""

    group_name_list: list[str] = []
    clean_offset: bool = False


class SubscriptionGroupWrapper(Body):
    """Answer to GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201), and text of subscriptionGroup.json."""

    data_version: DataVersion = DataVersion()
    subscription_group_table: dict[str, SubscriptionGroupConfig] = field(default_factory=dict)
    forbidden_table: dict[str, dict[str, int]] = field(default_factory=dict)
    trmq_declared: dict[str, bool] | UnsetType = UNSET
    """The groups that an operator has created, although they have the default settings. Apache ignores this field and the next."""
    trmq_idle_since: dict[str, tuple[int, int]] | UnsetType = UNSET
    """Since which log offset and time (ms) groups are unused. Only with idleGroupExpirySec."""


class GroupForbidden(Body):
    """Answer to UPDATE_AND_GET_GROUP_FORBIDDEN (353)."""

    group: str
    topic: str
    readable: bool | None = None


class ConsumerOffsetWrapper(Body):
    """Answer to GET_ALL_CONSUMER_OFFSET (43), and text of consumerOffset.json: queue offsets by `topic@group` and queue id."""

    data_version: DataVersion | None = None
    offset_table: dict[str, dict[Int64, int]] = field(default_factory=dict)


class OffsetsAndResets(ConsumerOffsetWrapper):
    """Answer to GET_ALL_CONSUMER_OFFSET (43) for a trmq slave. `resets` has the offset resets that no consumer has received yet. `began`
    has the time (ms) at which each group began to consume each topic."""

    resets: dict[str, dict[Int64, int]] = field(default_factory=dict)
    began: dict[str, int] = field(default_factory=dict)
    rewound: dict[str, int] = field(default_factory=dict)
    """When (ms) each group was last reset or moved back in each topic."""
    provisional: dict[str, dict[Int64, int]] = field(default_factory=dict)
    """The queues in which a group got its start by default, each with the time (ms) that gave this start."""
    log_end: int | None = None
    """Only in a slave's file: the end offset of its log when the file was written."""
    owed: dict[str, dict[Int64, int]] = field(default_factory=dict)
    """Only in a slave's file: the commits of clients that its master may not know."""
    trmq_serial: int | None = None
    """Only in the file of a large table: the number by which `trmq/offset-changes.json` names it."""


class DelayOffsetWrapper(Body):
    """Answer to GET_ALL_DELAY_OFFSET (45), and text of delayOffset.json: queue offsets by delay level."""

    data_version: DataVersion | None = None
    offset_table: dict[Int64, int] = field(default_factory=dict)
    owed: list[tuple[int, int]] | UnsetType = UNSET
    """trmq's own: (level, queue offset) of messages below those offsets that are not delivered yet."""
