"""The filters of consumers and readers: checks them, and makes a `Subscription` of each.

A tag filter is like "a || b", or "*" for all. The broker compares the tags' hashes, and the client compares the strings again. Only the
broker evaluates an `Sql` filter.

Source: `FilterAPI`; ref:client#12.
"""

from __future__ import annotations

import re

import attrs

from trmq.common.message_filter import ALL_TAGS, SQL92, TAG, TAG_SEPARATOR, split_tags
from trmq.errors import ConfigError
from trmq.message import tags_code
from trmq.sql92 import BadSelector, read_selector
from trmq.wire.bodies.client import SubscriptionData

SQL = re.compile(r"[<>=]|\s(and|or|is|in|not|like|between)\s", re.IGNORECASE)
"""Operators that are rare in a tag and common in an SQL92 expression."""
LIST = re.compile(r"[|,;]")
"""Separators that are rare in a tag. The user probably means several tags."""


class Sql(str):
    """A filter by properties in SQL92, for each place that takes a filter: `filter=trmq.Sql("region = 'eu' AND cents > 1000")`.

    The brokers need enablePropertyFilter=true. A consumer or reader raises `ConfigError` at its start if the filter cannot be served.
    """

    __slots__ = ()


@attrs.frozen
class Subscription:
    """A topic and its filter. The client checks only the `tags`, if there are any. `version` (ms) orders the changes of one client."""

    topic: str
    expression: str
    tags: frozenset[str]
    version: int
    kind: str = TAG

    @property
    def selects(self) -> bool:
        """Whether a broker may leave out messages."""
        return self.kind != TAG or bool(self.tags)

    def to_wire(self) -> SubscriptionData:
        codes = sorted(tags_code(tag) for tag in self.tags)
        return SubscriptionData(
            self.topic,
            sub_string=self.expression,
            tags_set=sorted(self.tags),
            code_set=codes,
            sub_version=self.version,
            expression_type=self.kind,
        )


def subscribe(topic: str, expression: str, version: int) -> Subscription:
    """Parse a filter into a `Subscription`. Raises `ConfigError` for a filter that is wrong, or probably a mistake."""
    if isinstance(expression, Sql):
        try:
            read_selector(expression)  # Apache's broker would ignore a wrong end
        except BadSelector as error:
            raise ConfigError(f"the SQL92 filter {expression[:100]!r} is refused {error}") from None
        return Subscription(topic, str(expression), frozenset(), version, SQL92)
    text = expression.strip()
    tags = split_tags(text)
    if tags is None:
        return Subscription(topic, ALL_TAGS, frozenset(), version)
    if any(SQL.search(tag) for tag in tags):
        raise ConfigError(f"filter {expression!r} looks like SQL92: give it as trmq.Sql(...), or with --sql; tags are like 'a || b'")
    if not all(tags):
        raise ConfigError(f"filter {expression!r}: a tag is missing beside '||'; write it like 'paid || refunded', or '*' for all")
    if any(LIST.search(tag) for tag in tags):  # it would match nothing, and the whole group would skip all messages
        raise ConfigError(f"filter {expression!r}: the separator of tags is '||'; write it like 'paid || refunded'")
    if ALL_TAGS in text:  # this would match nothing either
        raise ConfigError(f"filter {expression!r}: there are no patterns; name each tag, like 'paid || refunded', or '*' alone for all")
    return Subscription(topic, f" {TAG_SEPARATOR} ".join(tags), frozenset(tags), version)
