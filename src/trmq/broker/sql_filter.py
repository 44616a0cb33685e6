"""The `Filter` of an SQL92 expression: it reads a record's properties, and not its body.

Source: ref:features#4; `ExpressionMessageFilter`. Apache's Bloom filter only saves reads, so trmq has none.
"""

from __future__ import annotations

from functools import lru_cache

from trmq.errors import RemoteProtocolError
from trmq.message import decode_properties
from trmq.message_filter import SQL92, Filter
from trmq.record import properties_of
from trmq.sql92 import BadSelector, read_selector
from trmq.wire.codes import ResponseCode

SHORT_CHARS_MAX = 200
SEARCHED_NAMES_MAX = 8
"""Up to this many properties are searched one by one. That is faster than decoding all."""
RECORD_COST = 8
"""The work to read a record, in operators."""


def sql_filter(kind: str, expression: str) -> Filter:
    """Raises code 23, with the position and the reason. Filters are cached, because each pull repeats its expression."""
    if kind != SQL92:
        raise RemoteProtocolError(f"expressionType {kind[:20]!r} is unknown: give TAG or {SQL92}", ResponseCode.SUBSCRIPTION_PARSE_FAILED)
    return (_short if len(expression) <= SHORT_CHARS_MAX else _long)(expression)


def switched_off(kind: str) -> RemoteProtocolError:
    """The refusal under enablePropertyFilter=false. It begins with Apache's words, which users search for."""
    remark = f"The broker does not support consumer to filter message by {kind[:20]}: set enablePropertyFilter=true on every broker"
    return RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)


def _compile(expression: str) -> Filter:
    try:
        value, names, cost = read_selector(expression)
    except BadSelector as error:
        raise RemoteProtocolError(f"the SQL92 filter is refused {error}", ResponseCode.SUBSCRIPTION_PARSE_FAILED) from None
    marks = [(name, f"\x02{name}\x01".encode()) for name in names]

    def searched(properties: memoryview) -> dict[str, str]:
        text, found = b"".join((b"\x02", properties, b"\x02")), {}
        for name, mark in marks:
            if (at := text.rfind(mark)) >= 0:
                at += len(mark)
                if (end := text.index(2, at)) > at:
                    found[name] = text[at:end].decode("utf-8", "replace")
        return found

    read = searched if len(names) <= SEARCHED_NAMES_MAX else decode_properties

    def accepts(record: memoryview) -> bool:
        properties = properties_of(record)
        return properties is None or value(read(properties)) is True  # a damaged record passes, so that the consumer reports it

    return Filter(accepts=accepts, cost=RECORD_COST + cost + len(names) * 2 * (len(names) > SEARCHED_NAMES_MAX))


_short = lru_cache(maxsize=1024)(_compile)
_long = lru_cache(maxsize=128)(_compile)
