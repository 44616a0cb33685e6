"""TRMQ_GET_MESSAGE_FATE: what one broker knows about a message and its copies. `survey.fate` joins the answers, and makes sentences."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from msgspec import field

from trmq.message import DLQ_PREFIX, RETRY_PREFIX, RETRY_TOPIC
from trmq.wire.bodies.base import Body
from trmq.wire.headers.base import Header, Int32, Int64
from trmq.wire.pop import RETRY_V1, RETRY_V2, real_topic
from trmq.wire.waiting import real_topic_of

GroupState = Literal["waiting", "filtered", "in_work", "retry", "dead", "passed", "expired", "unknown"]
"""How far a consumer group is with a record. "passed" means that the group has finished or skipped it."""
DetourState = Literal["timer", "recalled", "transaction", "rolled_back", "discarded", "uncommitted", "ended"]
"""Why a timer or a transactional message is not in its topic."""
Doubt = Literal["denied", "broadcasting", "static", "leases", "apache_pop"]
"""Why a group's state is unknown."""
FOR_POPS = "TRMQ_FOR_POPS"
"""A property of a message for a group's retry topic: the group shall get it when it pops the topic in RETRY_TOPIC."""


def origin_of(topic: str, properties: Mapping[str, str]) -> str:
    """The topic to which the producer sent a message that is stored in `topic`."""
    topic = real_topic_of(topic, properties)
    if not topic.startswith((RETRY_PREFIX, DLQ_PREFIX)):
        return topic
    return properties.get(RETRY_TOPIC) or topic.partition("+")[2] or topic


def retry_topics(group: str, topic: str) -> tuple[str, str, str]:
    """The topics that can hold a group's retries of `topic`: the retry topic of its pulls, and the two retry topics of its pops."""
    return RETRY_PREFIX + group, real_topic(topic, group, RETRY_V1), real_topic(topic, group, RETRY_V2)


class GetMessageFate(Header):
    """The request's header. `topic` is the topic to which the message was sent, and `key` is its UNIQ_KEY.

    Only the broker that has the record gets its position: `stored_in`, `queue_id` and `offset`. If that record is a retry or a dead letter,
    each broker looks for the original (`find_original`).
    """

    topic: str
    key: str | None = None
    stored_in: str | None = None
    queue_id: Int32 = 0
    offset: Int64 = 0
    find_original: bool = False


class Standing(Body, omit_defaults=True):
    """Where a group stands with one record: the original, or a copy such as a retry or a dead letter."""

    group: str
    state: GroupState
    is_copy: bool = False
    stored_ms: int = 0
    log_offset: int = 0
    retries: int = 0
    """The number of the retry that waits or is in work, or of those that were made."""
    at_ms: int | None = None
    """When the retry is due, or when the invisible time ends."""
    behind: int | None = None
    """The number of messages that wait before this one in its queue."""
    online: bool = False
    """A member of the group is connected."""
    pops: bool = False
    certain: bool = True
    """False for a lease whose consumer may have given the message back."""
    filter: str | None = None
    """The expression of the group's members. None if none is connected that subscribes to the topic."""
    moved_ms: int | None = None
    """When the group's offsets were last reset, if that was after the record was stored."""
    began_later: bool = False
    """The group began to consume the topic after the record was stored, and may have started behind it."""
    resent: bool = False
    """The record is a dead letter that was sent to the group again."""
    reason: str | None = None
    doubt: Doubt | None = None


class Detour(Body, omit_defaults=True):
    """Why a message is not in its topic. `at_ms` is when a timer is or was due, or when a transaction began."""

    state: DetourState
    at_ms: int
    producer_group: str | None = None
    checks: int | None = None
    offset_message_id: str | None = None


class MessageFate(Body):
    """The answer's body: what one broker knows about the message."""

    groups: list[str] = field(default_factory=list)
    """The groups that this broker knows as consumers of the topic."""
    standings: list[Standing] = field(default_factory=list)
    detour: Detour | None = None
    ahead: int | None = None
    """The number of messages before the original in its queue. None if this broker does not have the original."""
    expired: bool = False
    """Retention has deleted the original."""
    unknown: list[str] = field(default_factory=list)
    """Sentences about what this broker cannot tell."""


def by_offsets(offset: int, first: int, committed: int | None, pulled: int) -> tuple[GroupState, int | None]:
    """The state of the message at `offset`, and how many others it waits behind. The queue begins at `first`. The group's members have
    fetched the messages below `pulled`."""
    if committed is not None and offset < committed:
        return "passed", None
    if offset < pulled:
        return "in_work", None
    if offset < first:
        return "expired", None
    return "waiting", offset - max(first, committed or 0)
