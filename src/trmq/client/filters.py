"""Tag filters: "a || b", "*" for all. The broker compares hashes; the client compares the strings again.

Source: `FilterAPI`; ref:client#12.
"""

from __future__ import annotations

import re
from typing import Any

import attrs

from trmq.errors import ConfigError
from trmq.message import tags_code
from trmq.message_filter import ALL_TAGS, TAG, TAG_SEPARATOR, split_tags

SQL = re.compile(r"[<>=]|\s(and|or|is|in|not|like|between)\s", re.IGNORECASE)
"""Operators that are rare in a tag and common in an SQL92 expression."""
LIST = re.compile(r"[|,;]")
"""Separators that are rare in a tag. The user probably means several tags."""


@attrs.frozen
class Subscription:
    """A topic and its filter. Empty `tags` match every message. `version` (ms) orders the changes of one client."""

    topic: str
    expression: str
    tags: frozenset[str]
    version: int

    def to_wire(self) -> dict[str, Any]:
        """SubscriptionData of a heartbeat."""
        return {
            "classFilterMode": False,
            "codeSet": sorted(tags_code(tag) for tag in self.tags),
            "expressionType": TAG,
            "subString": self.expression,
            "subVersion": self.version,
            "tagsSet": sorted(self.tags),
            "topic": self.topic,
        }


def subscribe(topic: str, expression: str, version: int) -> Subscription:
    """Read a tag expression. Raises `ConfigError` if a tag between `||` is missing."""
    text = expression.strip()
    tags = split_tags(text)
    if tags is None:
        return Subscription(topic, ALL_TAGS, frozenset(), version)
    if any(SQL.search(tag) for tag in tags):
        raise ConfigError(f"filter {expression!r} looks like SQL92, which is not supported yet: give tags, like 'paid || refunded'")
    if not all(tags):
        raise ConfigError(f"filter {expression!r}: a tag is missing beside '||'; write it like 'paid || refunded', or '*' for all")
    if any(LIST.search(tag) for tag in tags):  # it would match nothing, and the whole group would skip all messages
        raise ConfigError(f"filter {expression!r}: the separator of tags is '||'; write it like 'paid || refunded'")
    if ALL_TAGS in text:  # this would match nothing either
        raise ConfigError(f"filter {expression!r}: there are no patterns; name each tag, like 'paid || refunded', or '*' alone for all")
    return Subscription(topic, f" {TAG_SEPARATOR} ".join(tags), frozenset(tags), version)
