"""The `Filter` of an SQL92 expression: it reads a record's properties, and not its body.

Source: ref:features#4; `ExpressionMessageFilter`. Apache's Bloom filter only saves reads, so trmq has none.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from operator import not_, or_

from trmq.errors import RemoteProtocolError
from trmq.message import decode_properties
from trmq.message_filter import SQL92, Filter
from trmq.record import properties_of
from trmq.sql92 import BadSelector, Selector, read_selector
from trmq.wire.codes import ResponseCode

SHORT_CHARS_MAX = 200
SEARCHED_NAMES_MAX = 8
"""Up to this many properties are searched one by one. That is faster than decoding all."""
VERDICTS_MAX, VERDICT_BYTES_MAX = 32, 128
"""How many results a filter keeps, and how long the values of one may be."""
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


class _Verdicts(dict[tuple[bytes, ...], bool]):
    """Whether the selector is true for these values of its names. An empty value is a missing one.

    Filters mostly ask for properties with few values, such as a region. So some results are kept."""

    def __init__(self, selector: Selector) -> None:
        self._value, self._names = selector.value, selector.names

    def __missing__(self, row: tuple[bytes, ...]) -> bool:
        verdict = self._value({name: one.decode("utf-8", "replace") for name, one in zip(self._names, row, strict=True) if one}) is True
        if len(self) < VERDICTS_MAX and sum(map(len, row)) <= VERDICT_BYTES_MAX:
            self[row] = verdict
        return verdict


def _compile(expression: str) -> Filter:
    try:
        value, names, cost = selector = read_selector(expression)
    except BadSelector as error:
        raise RemoteProtocolError(f"the SQL92 filter is refused {error}", ResponseCode.SUBSCRIPTION_PARSE_FAILED) from None
    marks, known = [f"\x02{name}\x01".encode() for name in names], _Verdicts(selector)

    def searched(texts: list[bytes]) -> Iterable[bool]:
        if len(known) == VERDICTS_MAX:
            known.clear()
        columns = [[text.rpartition(mark)[2].partition(b"\x02")[0] for text in texts] for mark in marks]
        return map(known.__getitem__, zip(*columns, strict=True) if columns else [()] * len(texts))

    def decoded(texts: list[bytes]) -> Iterable[bool]:
        return (value(decode_properties(text)) is True for text in texts)

    decide = searched if len(names) <= SEARCHED_NAMES_MAX else decoded

    def accepts(records: Sequence[memoryview]) -> Iterable[bool]:
        texts = properties_of(records)
        if all(texts):
            return decide(texts)
        return map(or_, map(not_, texts), decide(texts))  # a damaged record passes, so that the consumer reports it

    return Filter(accepts=accepts, cost=RECORD_COST + cost + len(names) * 2 * (len(names) > SEARCHED_NAMES_MAX))


_short = lru_cache(maxsize=1024)(_compile)
_long = lru_cache(maxsize=128)(_compile)
