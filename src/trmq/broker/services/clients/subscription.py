"""A consumer's subscription to a topic: all messages, those whose tags code is in a set, or those that an SQL92 expression selects.

The broker compares 32-bit hash codes in the consume queue, never tag texts; the client checks the texts again.
Source: ref:client#12; `FilterAPI#buildSubscriptionData`.
"""

from __future__ import annotations

from functools import lru_cache

import attrs

from trmq.common.message_filter import ALL_TAGS, TAG, Filter, split_tags
from trmq.errors import RemoteProtocolError
from trmq.message import tags_code
from trmq.wire.bodies.client import SubscriptionData
from trmq.wire.codes import ResponseCode
from trmq.wire.fastjson import Steps

from .contest import Contest, RetryContest
from .interest import Interest
from .sql_filter import sql_filter

EXPRESSION_CHARS_MAX = 16_384
"""The longest filter expression."""
REMEMBERED_CHARS_MAX = 200
"""Expressions up to this length are cached, because each pull repeats them."""
TAG_CHARS_MAX = 32_767
"""The limit for all properties of a message, and so for its tag."""

HASHED_A_STEP = 32_768
"""The number of characters that one step hashes."""
TAG_COST = 16
"""The overhead of hashing one tag, in characters."""


@attrs.frozen
class Subscription:
    """The messages of one topic that a consumer wants. `data` is the form on the wire, which admin commands show."""

    topic: str
    version: int
    kind: str
    """The type of the expression: TAG or SQL92."""
    tags: Filter | None
    """The filter of a TAG expression. None if it selects all messages, and for other kinds."""
    data: SubscriptionData
    interest: Interest
    contest: Contest | RetryContest | None = None
    """For one pull: how it must read, if other members of its group want other messages."""

    @property
    def filter(self) -> Filter | None:
        """The filter to apply, or None for all messages.

        Raises code 23 for a bad SQL92 expression. A heartbeat may have thousands of expressions, so they are not parsed on its arrival.
        """
        return self.tags if self.kind == TAG else sql_filter(self.kind, self.data.sub_string)

    def selects_like(self, other: Subscription) -> bool:
        """Whether both subscriptions have the same tag codes, or the same SQL92 text."""
        if self.kind != other.kind:
            return False
        return self.tags == other.tags if self.kind == TAG else self.data.sub_string == other.data.sub_string


def add_codes(announced: list[SubscriptionData]) -> Steps[None]:
    """Hash the tags that came without codes, so that `from_heartbeat` is quick. Raises code 23 for a tag that no message can have."""
    done = 0
    for data in announced:
        for tag in () if data.code_set else data.tags_set:
            if len(tag) > TAG_CHARS_MAX:
                raise RemoteProtocolError(f"a tag may have at most {TAG_CHARS_MAX} characters", ResponseCode.SUBSCRIPTION_PARSE_FAILED)
            data.code_set.append(tags_code(tag))
            done += TAG_COST + len(tag)
            if done >= HASHED_A_STEP:
                done = 0
                yield


def from_heartbeat(data: SubscriptionData) -> Subscription:
    """The subscription a heartbeat announces. The codes are trusted as sent; texts without codes are hashed here."""
    kind = data.expression_type or TAG
    wanted = None
    if kind == TAG and data.sub_string not in ("", ALL_TAGS):
        codes = data.code_set or [tags_code(tag) for tag in data.tags_set]
        wanted = Filter(frozenset(codes)) if codes else None
    return Subscription(data.topic, data.sub_version, kind, wanted, data, Interest.of(data))


def parse(topic: str, expression: str | None, kind: str | None, version: int = 0) -> Subscription:
    """The subscription a pull carries itself (flag 4): `a || b`, `*`, nothing, or SQL92. Raises code 23 for a bad expression."""
    return (_remembered if len(expression or "") <= REMEMBERED_CHARS_MAX else _read)(topic, expression, kind, version)


def _read(topic: str, expression: str | None, kind: str | None, version: int) -> Subscription:
    kind = kind or TAG
    tags = _tags_of(expression or "") if kind == TAG else []
    text = expression or (ALL_TAGS if kind == TAG else "")
    if kind != TAG:
        sql_filter(kind, text)  # Apache delivers every message for an expression that it cannot read (ref:features#Q5)
    codes = sorted(set(map(tags_code, tags)))
    return from_heartbeat(
        SubscriptionData(topic=topic, sub_string=text, sub_version=version, expression_type=kind, tags_set=tags, code_set=codes)
    )


def _tags_of(expression: str) -> list[str]:
    """The different tags of an expression, sorted. Empty if it selects all messages."""
    if len(expression) > EXPRESSION_CHARS_MAX:
        complaint = f"a filter may have at most {EXPRESSION_CHARS_MAX} characters, this one has {len(expression)}"
        raise RemoteProtocolError(complaint, ResponseCode.SUBSCRIPTION_PARSE_FAILED)
    tags = split_tags(expression)
    if tags is not None and not any(tags):
        complaint = f"parse the consumer's subscription failed: {expression!r} names no tag"
        raise RemoteProtocolError(complaint, ResponseCode.SUBSCRIPTION_PARSE_FAILED)
    return sorted({tag for tag in tags or () if tag})


_remembered = lru_cache(maxsize=1024)(_read)
