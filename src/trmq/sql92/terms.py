"""The operators of SQL92 filters. The parser calls these functions to build a `Term` for each part of an expression.

A term is a function of a message's properties. Its result has a type that is known at parse time, or is None, which is SQL's "unknown".

A term also has its steps for the kernel (`kernel/src/sql.rs`), which must compute the same.
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import NoneType
from typing import Any, NamedTuple

Properties = Mapping[str, str]
Value = Callable[[Properties], Any]
Step = tuple[str, object]
"""An operator with its encoded texts, or "constant" with a number or a truth value."""

NUMBER_CHARS_MAX = 400
"""A longer text is no number. The largest double has 309 digits."""
DOUBLE = re.compile(
    r"""[\0- ]*+([+-]?)(?: (NaN) | (Infinity)
      | 0[xX]((?:[0-9a-fA-F]++\.?[0-9a-fA-F]*+|\.[0-9a-fA-F]++)[pP][+-]?[0-9]++)[fFdD]?
      | ((?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]++)?)[fFdD]? )[\0- ]*+""",
    re.VERBOSE,
)
"""What Java's `Double.valueOf` reads."""
ORDERS = {">": operator.gt, ">=": operator.ge, "<": operator.lt, "<=": operator.le}
SEARCHES = {"CONTAINS": str.__contains__, "STARTSWITH": str.startswith, "ENDSWITH": str.endswith}


class Term(NamedTuple):
    """A compiled expression, or a part of one."""

    kind: type
    """str, int, float, bool, or NoneType for a term that is always None."""
    value: Value
    """Computes the result from a message's properties."""
    steps: tuple[Step, ...]
    """The kernel's program for this term, in postfix order."""
    depth: int = 0
    """How deeply its operators are nested. The parser limits this."""
    is_literal: bool = False
    name: str | None = None
    """The property's name, if the term is just a property."""


def _step(operator: str, texts: Iterable[str] = ()) -> Step:
    """Make a step for the kernel, with its texts encoded.

    A lone surrogate becomes bytes that valid UTF-8 never contains. So it matches nothing, as in Python.
    """
    return operator, [text.encode("utf-8", "surrogatepass") for text in texts]


def literal(value: object) -> Term:
    """The term for a constant. NULL is given as None, and has the kind `bool`."""
    step = _step("literal", [value]) if isinstance(value, str) else ("constant", value)
    return Term(bool if value is None else type(value), lambda _: value, (step,), is_literal=True)


def named(name: str) -> Term:
    """The term for the property `name`. Its value is None if the message lacks that property."""
    return Term(str, lambda properties: properties.get(name), (_step("property", [name]),), name=name)


def _condition(value: Value, step: Step, *parts: Term) -> Term:
    """Make a boolean term whose operator `step` is applied to the operands `parts`.

    In the postfix steps, `step` follows a single part, or else each part after the first.
    """
    steps = [*parts[0].steps]
    for more in [part.steps for part in parts[1:]] or [()]:
        steps += *more, step
    return Term(bool, value, tuple(steps), 1 + max(part.depth for part in parts))


def as_double(text: str) -> float | None:
    """Read a text as Java's `Double.valueOf` does. Returns None if it is no number.

    NaN becomes infinity. Java sorts NaN above all numbers, and against a literal, infinity does the same.
    """
    found = DOUBLE.fullmatch(text) if len(text) <= NUMBER_CHARS_MAX else None
    if found is None:
        return None
    sign, nan, infinity, hexadecimal, decimal = found.groups()
    try:
        return math.inf if nan else float.fromhex(sign + hexadecimal) if hexadecimal else float(sign + (decimal or infinity))
    except OverflowError:
        return float(sign + "inf")


def as_number(text: str) -> float | None:
    """Read a text for a comparison with an integer. Returns None if it is no number, or NaN.

    An integer stays an `int`, because a double would round away the last digits of a long.
    """
    if len(text) <= NUMBER_CHARS_MAX and (text.isdecimal() or (text[1:].isdecimal() and text[0] in "+-")):
        return int(text)
    return None if "NaN" in text[:NUMBER_CHARS_MAX] else as_double(text)


def _in_javas_order(text: str) -> tuple[float, bool, float] | None:
    """A key that sorts texts as Java sorts their doubles: NaN above infinity, and -0.0 below 0.0. None if the text is no number."""
    value = as_double(text)
    return None if value is None else (value, "NaN" in text, math.copysign(1, value))


def as_boolean(text: str) -> bool:
    return len(text) == 4 and text.lower() == "true"


READERS: dict[type, Callable[[str], object]] = {int: as_number, float: as_double, bool: as_boolean}
"""A text is read as the type of the other operand."""


def _reader(term: Term, other: Term) -> Callable[[Any], object] | None:
    """The function that converts the value of `term` for a comparison with `other`, or None if it needs no conversion."""
    if term.kind is int and other.kind is float:
        return float
    return READERS.get(other.kind) if term.kind is str else None


def _compared(left: Term, sign: str, right: Term, holds: Callable[[Any, Any], bool], without: Callable[[Any, Any], bool | None]) -> Term:
    """The term for `left sign right`. `holds` compares the converted values, and `without` gives the result if an operand is None.

    The result is unknown if a text cannot be converted.
    """
    first = left.value
    second = right.value
    read_first = _reader(left, right)
    read_second = _reader(right, left)
    # Two texts are equal as texts, but they are ordered as numbers.
    if left.kind is right.kind is str and holds is not operator.eq:
        read_first = read_second = _in_javas_order

    def value(properties: Properties) -> bool | None:
        one = first(properties)
        other = second(properties)
        if one is None or other is None:
            return without(one, other)
        if (read_first and (one := read_first(one)) is None) or (read_second and (other := read_second(other)) is None):
            return None
        return holds(one, other)

    if left.name is None or not right.is_literal or (constant := second({})) is None:
        return _condition(value, _step(sign), left, right)
    name = left.name
    read = read_first

    def against_literal(properties: Properties) -> bool | None:
        """The same as `value`, with fewer calls, for the usual form: a property on the left and a literal on the right."""
        one: object = properties.get(name)
        return None if one is None or (read and (one := read(one)) is None) else holds(one, constant)

    return _condition(against_literal, _step(sign), left, right)


def equal(left: Term, right: Term) -> Term:
    """The term for `left = right`. A truth value never equals a number.

    As in Apache: `missing = missing` is true, `missing = 1` unknown, and `1 = missing` false.
    """
    never = {left.kind, right.kind} in ({bool, int}, {bool, float})
    return _compared(left, "=", right, (lambda one, other: False) if never else operator.eq, _equal_without)


def _equal_without(one: object, other: object) -> bool | None:
    """The result of `=` if at least one operand is None."""
    return False if one is not None else True if other is None else None


def ordered(left: Term, sign: str, right: Term) -> Term:
    """The term for `<`, `<=`, `>` or `>=`. It is unknown if an operand is None."""
    return _compared(left, sign, right, ORDERS[sign], lambda one, other: None)


def is_null(term: Term) -> Term:
    value = term.value
    return _condition(lambda properties: value(properties) is None, _step("IS NULL"), term)


def among(term: Term, texts: frozenset[str]) -> Term:
    """The term for `property IN (texts)`. It is unknown if the property is missing."""
    name = term.name
    assert name is not None
    return _condition(lambda properties: None if (text := properties.get(name)) is None else text in texts, _step("IN", texts), term)


def searched(term: Term, keyword: str, pattern: str, wanted: bool) -> Term:
    """The term for CONTAINS, STARTSWITH or ENDSWITH. `wanted` is False for the forms with NOT.

    The term is false without a text or without a pattern, also for the forms with NOT.
    """
    value = term.value
    search = SEARCHES[keyword]
    if term.kind is not str or not pattern:
        return Term(bool, lambda _: False, (("constant", False),), 1 + term.depth)
    step = _step(keyword if wanted else f"NOT {keyword}", [pattern])
    return _condition(lambda properties: (text := value(properties)) is not None and search(text, pattern) is wanted, step, term)


def minus(term: Term) -> Term:
    """The term for `-term`. Only literals are numbers, so the result is a constant. A property is a text, and its negative is unknown."""
    number = -term.value({}) if term.kind in (int, float) else None
    return Term(NoneType if number is None else term.kind, lambda _: number, (("constant", number),))


def bare(term: Term) -> Term:
    """The term for a property that is used as a condition. It is unknown if the property is missing, and otherwise false."""
    value = term.value
    return _condition(lambda properties: None if value(properties) is None else False, _step("bare"), term)


def negated(term: Term) -> Term:
    """The term for NOT. Unknown stays unknown."""
    value = term.value
    return _condition(lambda properties: None if (found := value(properties)) is None else not found, _step("NOT"), term)


def joined(parts: Sequence[Term], decisive: bool) -> Term:
    """The term for OR if `decisive` is True, and for AND if it is False.

    One part with the value `decisive` decides the result. Without such a part, one unknown part makes the result unknown.
    """
    values = [part.value for part in parts]

    def value(properties: Properties) -> bool | None:
        result: bool | None = not decisive
        for each in values:
            found: bool | None = each(properties)
            if found is decisive:
                return decisive
            if found is None:
                result = None
        return result

    return _condition(value, _step("OR" if decisive else "AND"), *parts)
