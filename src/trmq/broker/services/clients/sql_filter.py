"""The `Filter` of an SQL92 expression: it reads a record's properties, and not its body.

Source: ref:features#4; `ExpressionMessageFilter`. Apache's Bloom filter only saves reads, so trmq has none.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache, lru_cache
from itertools import repeat
from operator import is_, not_, or_

from trmq import kernel
from trmq.common.message_filter import SQL92, Filter
from trmq.common.record import properties_of
from trmq.errors import RemoteProtocolError
from trmq.message import decode_properties
from trmq.sql92 import BadSelector, read_selector
from trmq.wire.codes import ResponseCode

SHORT_CHARS_MAX = 200
"""Longer expressions have their own, smaller cache."""
SEARCHED_NAMES_MAX = 8
"""Up to this many properties are searched one by one. That is faster than decoding all."""
RECORD_COST = 8
"""The work to read a record, in operators."""


def sql_filter(kind: str, expression: str) -> Filter:
    """Return the filter of an expression. Filters are cached, because each pull repeats its expression.

    Raises SUBSCRIPTION_PARSE_FAILED (code 23), with the position and the reason.
    """
    if kind != SQL92:
        raise RemoteProtocolError(f"expressionType {kind[:20]!r} is unknown: give TAG or {SQL92}", ResponseCode.SUBSCRIPTION_PARSE_FAILED)
    return (_short if len(expression) <= SHORT_CHARS_MAX else _long)(expression)


def switched_off(kind: str) -> RemoteProtocolError:
    """The refusal under enablePropertyFilter=false. It begins with Apache's words, which users search for."""
    remark = f"The broker does not support consumer to filter message by {kind[:20]}: set enablePropertyFilter=true on every broker"
    return RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)


def _compile(expression: str) -> Filter:
    """Parse an expression, and build a filter that uses the kernel if there is one."""
    try:
        selector = read_selector(expression)
    except BadSelector as error:
        raise RemoteProtocolError(f"the SQL92 filter is refused {error}", ResponseCode.SUBSCRIPTION_PARSE_FAILED) from None
    value = selector.value
    names = selector.names
    marks = {name: f"\x02{name}\x01".encode() for name in names}
    program = cache(lambda: kernel.native.Program(selector.steps))

    def in_python(records: Sequence[memoryview]) -> Iterator[bool]:
        texts = properties_of(records)
        rows = _searched(texts, marks) if len(names) <= SEARCHED_NAMES_MAX else map(decode_properties, texts)
        verdicts = map(is_, map(value, rows), repeat(True))
        return verdicts if all(texts) else map(or_, map(not_, texts), verdicts)  # a damaged record passes, so that the consumer reports it

    def accepts(records: Sequence[memoryview]) -> Iterable[bool]:
        if not kernel.compiled:
            return in_python(records)
        verdicts = list(map(program().accepts, map(bytes, records)))
        # The kernel returns None for a record that it does not judge. Python judges those.
        left = in_python([record for record, verdict in zip(records, verdicts, strict=True) if verdict is None])
        return (next(left) if verdict is None else verdict for verdict in verdicts)

    cost = RECORD_COST + selector.cost
    if len(names) > SEARCHED_NAMES_MAX:
        cost += 2 * len(names)
    return Filter(accepts=accepts, cost=cost, program=program)


def _searched(texts: list[bytes], marks: dict[str, bytes]) -> list[dict[str, str]]:
    """Extract only the properties in `marks` from each text. An empty value counts as a missing one.

    `marks` has the bytes that stand before each property's value.
    """
    rows: list[dict[str, str]] = [{} for _ in texts]
    for name, mark in marks.items():
        for row, text in zip(rows, texts, strict=True):
            if value := text.rpartition(mark)[2].partition(b"\x02")[0]:
                row[name] = value.decode("utf-8", "replace")
    return rows


_short = lru_cache(maxsize=1024)(_compile)
_long = lru_cache(maxsize=128)(_compile)
