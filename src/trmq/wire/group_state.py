"""TRMQ_GET_GROUP_STATE and TRMQ_GET_GROUP_STATES: what one broker knows about consumer groups. `survey.causes` judges it."""

from __future__ import annotations

import zlib
from typing import NamedTuple

from msgspec import field

from trmq.common.message_filter import ALL_TAGS, TAG
from trmq.message import RETRY_PREFIX
from trmq.wire.bodies.base import Body
from trmq.wire.bodies.client import SubscriptionData
from trmq.wire.headers.base import Header

UNKNOWN = -1
"""Stands for a duration that is not known."""

SHOWN_TOPICS_MAX = 8
"""The most subscriptions that are kept for each member."""
SHOWN_CHARS_MAX = 127
"""The topic and the filter of a kept subscription are cut to this length."""
WAITING_FIELD = "trmqWaitsForMember"
"""A key of GET_BROKER_RUNTIME_INFO: the warning about messages that have long waited, because a group's members disagree."""


class GetGroupState(Header):
    """Asks for the `GroupState` of one consumer group."""

    consumer_group: str
    topic: str | None = None
    """Only this topic, also if the broker does not know that the group consumes it."""


class GetGroupStates(Header):
    """Asks for a `GroupStatePage` with the states of many groups. The answer lists only the queues with a lag."""

    after: str = ""
    """The page begins with the first group behind this name."""


class QueueState(Body, omit_defaults=True, gc=False):
    """A consumer group's progress in one queue. The group still has to finish `in_flight + ready` messages."""

    queue_id: int
    end: int = 0
    offset: int = 0
    """The offset of the oldest unfinished message, or `end` if there is none."""
    in_flight: int = 0
    """The number of unfinished messages that a consumer has fetched."""
    ready: int = 0
    """The number of unfinished messages that wait for a consumer."""
    age_ms: int = 0
    """The age of the oldest unfinished message."""
    ready_age_ms: int = 0
    """The age of the oldest message that was never fetched."""
    still_ms: int = 0
    """For at least this long, the group's offset has not moved, although it was not paused and had its present rate limit."""
    has_moved: bool = False
    """This broker has seen the offset move. A new master has not watched the offset before."""
    last_ms: int = 0
    """When the message before `offset` was stored. Only the state of one group has it."""
    owner: str = ""
    """The client that has pulled the queue last, or that has popped the oldest message. Its address, if it is no member."""
    lock_holder: str = ""
    lock_left_ms: int = 0
    is_popped: bool = False
    held_ms: int = 0
    """How long a consumer has had the oldest popped message."""
    is_pushed: bool = False
    """The consumer of the oldest popped message is a push consumer of gRPC, whose lease lasts until it answers."""
    attempts: int = 0
    """The deliveries of the oldest popped message, if it blocks an orderly queue."""
    owner_only_commits: bool = False
    """This broker has answered no pull of the queue, so `in_flight` lacks what the owner fetched before a restart or a failover."""
    waits_for_member: bool = False
    """A reader has stopped at a message, or has left it, because only another member wants it."""

    @property
    def lag(self) -> int:
        return self.in_flight + self.ready


class TopicState(Body, omit_defaults=True, gc=False):
    """A consumer group's progress in one topic. The rates are those of the last minute."""

    topic: str
    queue_count: int
    queues: list[QueueState] = field(default_factory=list)
    in_per_s: float = 0.0
    done_per_s: float = 0.0
    """Messages that the group has finished or that its filter has passed."""
    deliveries: int = 0
    """The deliveries of the last minute. `failures` counts the same minute."""
    failures: int = 0
    refusal: str = ""
    """Why the broker's settings keep the group from reading."""
    absent_filters: list[str] = field(default_factory=list)
    """The filters of members that were there a short time ago. Their messages still wait for them."""


class MemberState(Body, omit_defaults=True, gc=False):
    """One connected member of a consumer group."""

    client_id: str
    address: str = ""
    language: str = ""
    filters: dict[str, str] = field(default_factory=dict)
    """Topic -> filter, without the retry topic. It has only the first topics, and the start of a long filter."""
    digest: int = 0
    """A checksum of all its topics and filters. 0 if they are unknown."""
    broadcasts: bool = False


class Wishes(NamedTuple):
    """A summary of one member's subscriptions, for an operator."""

    filters: dict[str, str]
    """Topic -> filter, for the member's first topics. Long texts are cut."""
    digest: int
    """A checksum of all its topics and filters. 0 if they are unknown."""


NO_WISHES = Wishes({}, 0)


def wishes_of(announced: list[SubscriptionData]) -> Wishes:
    """Summarise the subscriptions that a member has announced.

    The order of topics and of tags makes no difference, and neither does the retry topic.
    """
    filters = sorted((one.topic, _filter_text(one)) for one in announced if not one.topic.startswith(RETRY_PREFIX))
    shown = {topic[:SHOWN_CHARS_MAX]: text[:SHOWN_CHARS_MAX] for topic, text in filters[:SHOWN_TOPICS_MAX]}
    return Wishes(shown, 1 + zlib.crc32(ascii(filters).encode())) if filters else NO_WISHES


def _filter_text(data: SubscriptionData) -> str:
    """A subscription's filter as text. Filters that differ only in the order of their tags get the same text."""
    if (data.expression_type or TAG) != TAG:
        return data.sub_string
    return " || ".join(sorted(data.tags_set)) if data.tags_set and data.sub_string != ALL_TAGS else data.sub_string or ALL_TAGS


class GroupState(Body, omit_defaults=True, gc=False):
    """What the broker group `broker` knows about one consumer group."""

    group: str
    broker: str
    retries_max: int = 0
    topics: list[TopicState] = field(default_factory=list)
    members: list[MemberState] = field(default_factory=list)
    member_count: int = 0
    """The number of all members. `members` may list only the first ones."""
    pops: bool = False
    broadcasts: bool = False
    refusal: str = ""
    """Why access control has refused a consumer of the group a short time ago."""
    waiting_retries: int = 0
    """Failed messages that come into the retry topic when their delay is over."""
    dead_letters: int = 0
    rate_limit: int = 0
    """Messages a second at this broker group. 0: none."""
    paused_until_ms: int = 0
    """0 unless it is paused now; see `limits.PAUSED_UNTIL`."""
    is_partial: bool = False
    """This state is put together from the answers of Apache's broker, which watches nothing over time."""
    members_told_queues: bool = False
    """In a partial state: each member has said which queues it has."""


class GroupStatePage(Body):
    """The answer to `GetGroupStates`. With `has_more`, further groups follow behind the last one."""

    groups: list[GroupState] = field(default_factory=list)
    has_more: bool = False
