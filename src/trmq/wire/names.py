"""Names of topics and groups: validation, reserved names and derived names.

Source: ref:protocol#7, #12; `TopicValidator`, `Validators`, `MixAll`, `KeyBuilder`.
"""

from __future__ import annotations

import re

from trmq.message import (
    AUTO_CREATE_TOPIC,
    BENCHMARK_TOPIC,
    CHECK_MAX_TOPIC,
    DLQ_PREFIX,
    HALF_TOPIC,
    OFFSET_MOVED_TOPIC,
    OP_HALF_TOPIC,
    RETRY_PREFIX,
    RETRY_TOPIC_BYTES_MAX,
    ROCKSDB_TOPICS,
    SCHEDULE_TOPIC,
    SELF_TEST_TOPIC,
    TIMER_TOPIC,
    TRACE_TOPIC,
    UNLISTED_TOPICS,
)

TOPIC_LENGTH_MAX = 127
GROUP_LENGTH_MAX = RETRY_TOPIC_BYTES_MAX - len(RETRY_PREFIX)
SYSTEM_TOPIC_PREFIX = "rmq_sys_"

SYSTEM_TOPICS = frozenset(
    {
        AUTO_CREATE_TOPIC,
        SCHEDULE_TOPIC,
        BENCHMARK_TOPIC,
        HALF_TOPIC,
        OP_HALF_TOPIC,
        CHECK_MAX_TOPIC,
        TRACE_TOPIC,
        SELF_TEST_TOPIC,
        OFFSET_MOVED_TOPIC,
        "CHECKPOINT_TOPIC",
        *ROCKSDB_TOPICS,
    }
)
NOT_SENDABLE_TOPICS = frozenset(
    {SCHEDULE_TOPIC, HALF_TOPIC, OP_HALF_TOPIC, CHECK_MAX_TOPIC, SELF_TEST_TOPIC, OFFSET_MOVED_TOPIC, TIMER_TOPIC, *ROCKSDB_TOPICS}
    | UNLISTED_TOPICS
)
"""Topics that no client may send to (NO_PERMISSION)."""
TOOLS_GROUP = "TOOLS_CONSUMER"
"""The consumer group of Apache's tools, and of trmq's readers."""
INNER_PRODUCER_GROUP = "CLIENT_INNER_PRODUCER"
TRANSACTION_GROUP = "CID_RMQ_SYS_TRANS"
BROKER_GROUPS = (
    TOOLS_GROUP,
    "FILTERSRV_CONSUMER",
    "SELF_TEST_C_GROUP",
    TRANSACTION_GROUP,
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PULL",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
)
"""The system groups that every broker has in its table from the start."""
SYSTEM_GROUPS = frozenset(
    {*BROKER_GROUPS, INNER_PRODUCER_GROUP, "DEFAULT_PRODUCER", "SCHEDULE_CONSUMER", "__MONITOR_CONSUMER", "SELF_TEST_P_GROUP"}
)
SYSTEM_GROUP_PREFIX = "CID_RMQ_SYS_"
REVIVE_GROUP = "CID_RMQ_SYS_REVIVE_GROUP"

_LEGAL = re.compile(r"[%|a-zA-Z0-9_-]+")


def check_topic(name: str) -> str | None:
    """Why `name` cannot be a topic, as one sentence, or None when it can."""
    longest = RETRY_TOPIC_BYTES_MAX if name.startswith((RETRY_PREFIX, DLQ_PREFIX)) else TOPIC_LENGTH_MAX
    return _check("topic", name, longest)


def check_group(name: str) -> str | None:
    """Why `name` cannot be a group, as one sentence, or None when it can."""
    return _check("group", name, GROUP_LENGTH_MAX)


def _check(what: str, name: str, longest: int) -> str | None:
    if not name.strip():
        return f"The specified {what} is blank."
    if _LEGAL.fullmatch(name) is None:
        return f"The specified {what}[{name[:longest]}] contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$"
    if len(name) > longest:
        return f"The specified {what} is longer than {what} max length {longest}."
    return None


def is_system_topic(name: str) -> bool:
    """Whether the topic belongs to the system. Such a topic cannot be deleted, and is not listed as a user's topic."""
    return name in SYSTEM_TOPICS or name.startswith(SYSTEM_TOPIC_PREFIX)


def is_system_group(name: str) -> bool:
    """Whether the group belongs to the system, and so exists without being created.

    Apache also reserves DEFAULT_CONSUMER, but Go's applications consume under that name.
    """
    return name in SYSTEM_GROUPS or name.startswith(SYSTEM_GROUP_PREFIX)


def retry_topic(group: str) -> str:
    """The topic for the messages that the group will retry."""
    return RETRY_PREFIX + group


def dlq_topic(group: str) -> str:
    """The group's dead-letter topic."""
    return DLQ_PREFIX + group
