"""The retention of one topic: its two attributes, and the answer to TRMQ_PURGE_TOPIC. Only trmq has that request."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from trmq.wire.headers.base import Header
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
        return self.hours_or(brokers_hours) < old.hours_or(brokers_hours) or not set(old.groups) <= set(self.groups)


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


class PurgeTopic(Header):
    topic: str


class PurgeTopicResponse(Header):
    messages: int
    """How many the purge has hidden."""
