"""The retention of one topic: its two attributes, who keeps its messages, and the requests that release them, which only trmq has."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from typing import NamedTuple

from trmq.message import DLQ_PREFIX, HALF_TOPIC, RETRY_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from trmq.wire.headers.base import Header, Int32
from trmq.wire.names import check_group

# The topic's attributes. The first has hours, or -1 for the broker's fileReservedTime. The second has the consumer groups that must have
# read a message before it is deleted, separated by `GROUP_SEPARATOR`.
RESERVE_TIME = "reserve.time"
UNTIL_READ = "reserve.until.read"

BROKERS_TIME = "-1"
GROUP_SEPARATOR = ";"
"""A comma would end the attribute."""
GROUPS_MAX = 64
HOUR_MS = 3_600_000
TRIAL_GROUP_PREFIX = "trmq_consume_"
"""The groups of `trmq consume` without `--group` begin so. No message is kept for them."""
UNNAMED_HOLDER = "a consumer group or a topic keeps its messages, and `trmq ha status` tells an operator which"
_HOLDER = re.compile(
    r"(?:consumer group (?P<reader>\S+) has not finished its messages in topic (?P<read>\S+)"
    r"|consumer group (?P<failed>\S+) has dead letters"
    r"|topic (?P<kept>\S+) keeps its messages for its whole retention time)[:;][^;]*"
)
"""A `Holder` that has a name, up to the end of its remedy."""


class RetentionRule(NamedTuple):
    """A topic's own retention: keep each message for `hours`, and until `groups` have read it. `hours` is None if the broker's time
    applies."""

    hours: float | None = None
    groups: tuple[str, ...] = ()

    @classmethod
    def of(cls, attributes: Mapping[str, str]) -> RetentionRule:
        """Read the rule from a topic's attributes. A table from Apache's broker may have values that trmq refuses. They count as absent."""
        groups = dict.fromkeys(filter(None, attributes.get(UNTIL_READ, "").split(GROUP_SEPARATOR)))
        return cls(_hours(attributes.get(RESERVE_TIME, "")), tuple(groups))

    def hours_or(self, brokers_hours: float) -> float:
        return brokers_hours if self.hours is None else self.hours

    def is_stricter(self, old: RetentionRule, brokers_hours: float) -> bool:
        """Whether this rule may lose a message that `old` keeps."""
        begins_to_expire = self.hours is not None and old.hours is None  # without a time of its own, a topic keeps unread messages
        return begins_to_expire or self.hours_or(brokers_hours) < old.hours_or(brokers_hours) or not set(old.groups) <= set(self.groups)


NO_RULE = RetentionRule()


def _hours(text: str) -> float | None:
    """The number in `text`, or None unless it is a plain decimal number above 0."""
    return float(text) or None if re.fullmatch(r"[0-9]{1,19}(\.[0-9]{1,9})?", text) else None


def check_retention(attributes: Mapping[str, str]) -> str | None:
    """Why these are no valid attributes of retention, as one sentence, or None."""
    if (time := attributes.get(RESERVE_TIME, BROKERS_TIME)) != BROKERS_TIME and _hours(time) is None:
        return f"attribute {RESERVE_TIME}={time[:40]} is not supported; give hours above 0, or -1 for the broker's fileReservedTime"
    if len(text := attributes.get(UNTIL_READ, "")) > GROUPS_MAX * 256 or len(groups := RetentionRule.of(attributes).groups) > GROUPS_MAX:
        return f"attribute {UNTIL_READ} may name at most {GROUPS_MAX} groups; give the topic a longer {RESERVE_TIME} instead"
    if any(check_group(group) is not None for group in groups):
        return f"attribute {UNTIL_READ}={text[:200]} is not supported; give names of consumer groups, separated by {GROUP_SEPARATOR}"
    return None


WAITING = {SCHEDULE_TOPIC: "messages with a delay level", TIMER_TOPIC: "scheduled messages", HALF_TOPIC: "open transactions"}
"""What the system topics with waiting messages have."""


class Holder(NamedTuple):
    """Why a broker keeps messages of a topic: a consumer group has not finished them, or without `group`, the topic itself keeps them."""

    topic: str
    group: str = ""

    @classmethod
    def named_in(cls, sentence: str) -> Holder | None:
        """The holder that a refusal or a warning names with its remedy, or None. Only that text reaches a proxy or a console."""
        found = _HOLDER.search(sentence)
        if found is None:
            return None
        return cls(found["read"] or found["kept"] or DLQ_PREFIX + found["failed"], found["reader"] or "")

    def __str__(self) -> str:
        if self.group:
            return f"consumer group {self.group} has not finished its messages in topic {self.topic}"
        if self.topic.startswith(DLQ_PREFIX):
            return f"consumer group {self.topic.removeprefix(DLQ_PREFIX)} has dead letters"
        if self.topic in WAITING:
            return f"{WAITING[self.topic]} are waiting"
        return f"topic {self.topic} keeps its messages for its whole retention time"

    def remedy(self) -> str:
        """What an operator can do about it, with the command that releases the messages."""
        topic = shlex.quote(self.topic)
        if self.group and not self.topic.startswith(RETRY_PREFIX):
            return f"start its consumers, or give the messages up with `trmq group delete {shlex.quote(self.group)} --topic {topic} --yes`"
        if self.group:
            return f"start its consumers, or give the retries up with `trmq topic purge {topic} --yes`"
        if self.topic.startswith(DLQ_PREFIX):
            return f"resend them with `trmq dlq resend`, or export them and run `trmq topic purge {topic} --yes`"
        if self.topic == HALF_TOPIC:
            return "start the producers that can decide them"
        if self.topic in WAITING:
            return "wait until they are due"
        return f"start a consumer group for it, give its messages up with `trmq topic purge {topic} --yes`, or give it a shorter `--keep`"


def without_holder(refusal: str) -> str:
    """A full disk's refusal for a reader who may not learn the names of topics and consumer groups."""
    return _HOLDER.sub(UNNAMED_HOLDER, refusal)


class SlaveRoom(Header):
    """Fields that a slave adds to GET_BROKER_RUNTIME_INFO when its retention asks where the master's log begins."""

    trmq_slave_id: int | None = None
    trmq_free_below: int = 0
    """The slave's disk is filling, so the master shall delete the finished messages below this log offset."""
    trmq_is_full: bool = False
    """The slave's disk is above the limit for sends."""


class GetSubscribers(Header):
    """Fields by which a master asks another broker group, with GET_ALL_CONSUMER_OFFSET, for one page of its subscribers.

    Apache's broker and trmq 0.5 ignore them, and answer with their table of offsets.
    """

    trmq_known_digest: str = ""
    """If the list still has this digest, its first page is not sent."""
    trmq_page: Int32 | None = None


class GetSubscribersResponse(Header):
    trmq_digest: str = ""
    trmq_pages: Int32 = 0
    trmq_master_of: str = ""
    """The name of the broker group. A slave leaves it empty."""


class EndSubscription(Header):
    consumer_group: str
    topic: str


class EndSubscriptionResponse(Header):
    has_subscribed: bool


class PurgeTopic(Header):
    topic: str


class PurgeTopicResponse(Header):
    messages: int
    """How many the purge has hidden."""
