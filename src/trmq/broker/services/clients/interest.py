"""`Interest`: exactly the messages of a topic that one consumer wants. `Claims`: those that any member of its group wants. No Trio.

A pull compares only the hash codes of tags, and its client drops the messages whose text differs. So these classes compare the texts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property, partial
from typing import NamedTuple

from trmq.common.message_filter import ALL_TAGS, SQL92, TAG, Filter, split_tags
from trmq.common.record import properties_of
from trmq.errors import RemoteProtocolError
from trmq.message import TAGS, tags_code
from trmq.wire.bodies.client import SubscriptionData

from .sql_filter import RECORD_COST, sql_filter

EXPRESSIONS_MAX = 8
"""With more SQL92 expressions than this, a group counts as wanting all messages. Each would be evaluated for each message."""
HASHED_CHARS_MAX = 4096
"""Tags with more characters than this together are not hashed in one step. The store then reads all records."""


class Interest(NamedTuple):
    """The messages with one of `tags`, or those that the SQL92 expression `sql` selects. With neither, all messages."""

    tags: frozenset[str] = frozenset()
    sql: str = ""

    @classmethod
    def of(cls, data: SubscriptionData) -> Interest:
        if (data.expression_type or TAG) != TAG:
            return cls(sql=data.sub_string or "FALSE")
        tags = split_tags(data.sub_string) if not data.tags_set or data.sub_string in ("", ALL_TAGS) else data.tags_set
        return cls(frozenset(filter(None, tags))) if tags else EVERYTHING

    def __str__(self) -> str:
        return self.sql or " || ".join(sorted(self.tags)) or ALL_TAGS

    def wants(self, record: memoryview) -> bool:
        return self == EVERYTHING or _selects(self.tags, _filters([self.sql] if self.sql else ()), record)


EVERYTHING = Interest()


class Claims:
    """The different interests of one group in one topic."""

    def __init__(self, interests: Iterable[Interest]) -> None:
        self.interests = frozenset(interests)
        self._expressions = sorted(one.sql for one in self.interests if one.sql)
        self._wants_all = EVERYTHING in self.interests or len(self._expressions) > EXPRESSIONS_MAX

    @cached_property
    def _tags(self) -> frozenset[str]:
        return frozenset[str]().union(*(one.tags for one in self.interests))

    @cached_property
    def _filters(self) -> list[Filter]:
        return _filters(self._expressions)

    @cached_property
    def filter(self) -> Filter | None:
        """A filter for the store that passes at least the wanted messages. None passes all."""
        if self._wants_all:
            return None
        if self._expressions:
            cost = RECORD_COST + 2 * sum(one.cost for one in self._filters)  # the caller judges each selected record again
            return Filter(accepts=partial(_select_each, self._tags, self._filters), cost=cost)
        return Filter(frozenset(map(tags_code, self._tags))) if sum(map(len, self._tags)) <= HASHED_CHARS_MAX else None

    def wants(self, record: memoryview) -> bool:
        return self._wants_all or _selects(self._tags, self._filters, record)


def _filters(expressions: Iterable[str]) -> list[Filter]:
    """The filters of those expressions that can be read. The broker refuses a consumer with another one, so it wants nothing."""
    found = []
    for expression in expressions:
        try:
            found.append(sql_filter(SQL92, expression))
        except RemoteProtocolError:
            continue
    return found


def _select_each(tags: frozenset[str], filters: Sequence[Filter], records: Sequence[memoryview]) -> list[bool]:
    return [_selects(tags, filters, record) for record in records]


def _selects(tags: frozenset[str], filters: Sequence[Filter], record: memoryview) -> bool:
    """Whether the record has one of the tags, or passes one of the filters. A damaged one passes, so that a consumer reports it."""
    (properties,) = properties_of([record])
    if not properties or property_in(properties, TAGS) in tags:
        return True
    return any(one.accepts is not None and any(one.accepts([record])) for one in filters)


def property_in(properties: bytes, name: str) -> str:
    """The value of one property in a result of `properties_of`, or ""."""
    _, found, rest = properties.rpartition(f"\x02{name}\x01".encode())
    return rest.partition(b"\x02")[0].decode("utf-8", "replace") if found else ""
