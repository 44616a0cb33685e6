"""The settings of a topic and of a consumer group as a file names them, and their translation from and to the brokers' tables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from trmq.broker.serving.handlers.admin.topic import PERM_MAX, QUEUES_MAX
from trmq.client.admin.admin import NEW_TOPIC_QUEUES
from trmq.client.admin.tables import definition, is_users_topic
from trmq.message import SENDS_STATE, WRITE
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.names import is_system_group
from trmq.wire.retry_policy import UNUSED, listed_policy

Settings = dict[str, Any]
"""The settings of one topic or consumer group, under the names that a file uses."""
Config = TopicConfig | SubscriptionGroupConfig
"""The entry of one topic or consumer group in a broker's table."""
QUEUE_COUNTS = range(QUEUES_MAX + 1)
JAVA_INTS = range(-1 << 31, 1 << 31)
JAVA_LONGS = range(-1 << 63, 1 << 63)


class Setting(NamedTuple):
    """One setting that a file may name. `field` is its attribute in the `Config`."""

    field: str
    values: Any
    """The allowed values: a type, the range of a whole number, or a tuple of words."""
    since_5: bool = False
    """Apache 4.9 does not store it."""


class Kind(NamedTuple):
    """Describes topics (`TOPIC`) or consumer groups (`GROUP`), so that the same code can handle both.

    `word` names the kind in messages, and `section` is its key in the file.
    """

    word: str
    config: type[Config]
    settings: dict[str, Setting]

    @property
    def section(self) -> str:
        return f"{self.word}s"

    def is_made_by_brokers(self, name: str) -> bool:
        return not is_users_topic(name, "", "") if self.config is TopicConfig else is_system_group(name)


TOPIC = Kind(
    "topic",
    TopicConfig,
    {
        "queues": Setting("write_queue_nums", QUEUE_COUNTS),
        "read_queues": Setting("read_queue_nums", QUEUE_COUNTS),
        "perm": Setting("perm", range(PERM_MAX + 1)),
        "order": Setting("order", bool, since_5=True),
        "filter_type": Setting("topic_filter_type", ("SINGLE_TAG", "MULTI_TAG")),
        "sys_flag": Setting("topic_sys_flag", JAVA_INTS),
        "attributes": Setting("attributes", dict[str, str | float | bool], since_5=True),
    },
)
GROUP = Kind(
    "group",
    SubscriptionGroupConfig,
    {
        "retries": Setting("retry_max_times", JAVA_INTS),
        "retry_delays": Setting("group_retry_policy", list[float], since_5=True),
        "retry_policy": Setting("group_retry_policy", dict[str, Any], since_5=True),
        "retry_queues": Setting("retry_queue_nums", QUEUE_COUNTS),
        "enabled": Setting("consume_enable", bool),
        "broadcast": Setting("consume_broadcast_enable", bool),
        "orderly": Setting("consume_message_orderly", bool, since_5=True),
        "timeout_minutes": Setting("consume_timeout_minute", JAVA_INTS, since_5=True),
        "from_min": Setting("consume_from_min_enable", bool),
        "notify_members": Setting("notify_consumer_ids_changed_enable", bool),
        "broker_id": Setting("broker_id", JAVA_LONGS),
        "slow_broker_id": Setting("which_broker_when_consume_slowly", JAVA_LONGS),
        "sys_flag": Setting("group_sys_flag", JAVA_INTS, since_5=True),
        "attributes": Setting("attributes", dict[str, str | float | bool], since_5=True),
    },
)


def as_it_will_be(config: Config) -> Config:
    """Return the entry for an export: a topic that is read-only only for a while gets its write permission.

    `trmq cluster add` and `drain` keep a topic read-only for a while.
    """
    if isinstance(config, TopicConfig) and SENDS_STATE in config.attributes:
        return replace(config, perm=config.perm | WRITE)
    return config


def settings_of(kind: Kind, config: Config, *, defaults: bool = False) -> Settings:
    """Translate a broker's entry into the settings of a file. Without `defaults`, return only those that a file must name.

    Attributes that are a state of one broker group, and no definition, are left out.
    """
    config = definition(config)  # type: ignore[type-var]
    usual = kind.config("")
    found = {name: getattr(config, setting.field) for name, setting in kind.settings.items()}
    # For each setting, the value that a file need not name.
    omitted = {name: getattr(usual, setting.field) for name, setting in kind.settings.items()}
    if isinstance(config, TopicConfig):
        omitted |= {"queues": None, "read_queues": config.write_queue_nums}
    else:
        # A retry policy that is only a list of delays is written as `retry_delays`, in seconds. Any other is written whole.
        delays_ms = (config.group_retry_policy.get("customizedRetryPolicy") or {}).get("next", [])[UNUSED:]
        is_listed = config.group_retry_policy in ({}, listed_policy(delays_ms))
        found["retry_delays"] = [ms / 1000 if ms % 1000 else ms // 1000 for ms in delays_ms] if is_listed else []
        found["retry_policy"] = None if is_listed else config.group_retry_policy
        omitted |= {"retry_delays": [], "retry_policy": None}
    found["attributes"] = dict(sorted(config.attributes.items()))
    return {name: value for name, value in found.items() if defaults or value != omitted[name]}


def config_of(kind: Kind, name: str, settings: Mapping[str, Any], present: Config | None) -> Config:
    """Translate the settings of a file into a broker's entry. `present` is the entry that the broker has, or None.

    An omitted setting has its default. But a topic keeps its queues, because another count moves its sharding keys.
    """
    given = {key: value for key, value in settings.items() if value is not None}
    if "retry_delays" in given:
        given["retry_delays"] = listed_policy([round(seconds * 1000) for seconds in given["retry_delays"]])
    given["attributes"] = {key: one if isinstance(one, str) else str(one).lower() for key, one in given.get("attributes", {}).items()}
    fields = {kind.settings[key].field: value for key, value in given.items()}
    if kind is TOPIC:
        old = present if isinstance(present, TopicConfig) else TopicConfig(name, NEW_TOPIC_QUEUES, NEW_TOPIC_QUEUES)
        fields.setdefault("read_queue_nums", given.get("queues", old.read_queue_nums))
        fields.setdefault("write_queue_nums", old.write_queue_nums)
    elif isinstance(present, SubscriptionGroupConfig):
        fields["subscription_data_set"] = present.subscription_data_set
    return replace(kind.config(name), **fields)
