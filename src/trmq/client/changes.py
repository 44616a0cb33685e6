"""Compares a value with what a consumer would get after encoding and decoding. `Codec` checks each value so. No Trio, no I/O.

A list in place of a tuple is no change, and neither is a base class in place of a subclass with the same fields.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import IntEnum
from math import isfinite, isnan
from typing import Any, NamedTuple

import attrs

from trmq.structuring import is_model

SHOWN_MAX = 60
"""The most characters of a value that the text of a change shows."""


class Harm(IntEnum):
    """How bad a change is. A higher value is worse."""

    RETYPED = 1
    """The same content has another type, as when a UUID in a field of type `Any` becomes its text."""
    ALTERED = 2
    """An entry vanishes, or a converter changes a number again. An application's own hook may want that."""
    GARBLED = 3
    """Bytes become base64 text, or NaN becomes None."""


class Change(NamedTuple):
    text: str
    harm: Harm


def changes(sent: Any, arrived: Any, place: str = "$") -> Iterator[Change]:
    """Yield each difference between `sent` and `arrived`. `place` is the path to these values, such as `$.items[0]`."""
    if _equal(sent, arrived):
        return
    ours = _fields_of(sent)
    theirs = _fields_of(arrived)
    if ours is not None and theirs is not None and isinstance(sent, type(arrived)):
        for name, value in ours.items():
            if name in theirs:
                yield from changes(value, theirs[name], f"{place}.{name}")
            else:
                yield Change(f"the field {name} would be lost @ {place}", Harm.ALTERED)
    elif isinstance(sent, Mapping) and isinstance(arrived, Mapping) and len(sent) == len(arrived):
        for (key, value), (other_key, other) in zip(sent.items(), arrived.items(), strict=True):
            if key not in arrived:
                yield from changes(key, other_key, f"a key of {place}")
            yield from changes(value, arrived.get(key, other), f"{place}[{key!r:.{SHOWN_MAX}}]")
    elif _is_collection(sent) and _is_collection(arrived) and len(sent) != len(arrived):
        yield Change(f"{len(sent)} entries would arrive as {len(arrived)} @ {place}", Harm.ALTERED)
    elif _is_collection(sent) and isinstance(arrived, Set):
        if strangers := [each for each in sent if type(each).__hash__ is None or each not in arrived]:
            yield Change(
                f"{strangers[0]!r:.{SHOWN_MAX}} would change @ {place}", Harm.GARBLED if isinstance(strangers[0], bytes) else Harm.RETYPED
            )
    elif _is_collection(sent) and _is_collection(arrived):
        for index, (value, other) in enumerate(zip(sent, arrived, strict=True)):
            yield from changes(value, other, f"{place}[{index}]")
    elif type(sent) is not type(arrived) or any(
        "__eq__" in vars(base) for base in type(sent).__mro__[:-1]
    ):  # two objects of a class without `__eq__` cannot be compared, so they count as equal
        yield _becomes(sent, arrived, place)


def _equal(sent: Any, arrived: Any) -> bool:
    """Whether two values count as equal. That is `==`, with three exceptions.

    Times with the same ISO text are equal: for `==`, an hour that the end of summer time repeats equals no time of another zone. NaN equals
    NaN. Values whose comparison has no single answer, such as arrays, count as equal.
    """
    if isinstance(sent, datetime) and isinstance(arrived, datetime) and sent.isoformat() == arrived.isoformat():
        return True
    if isinstance(sent, float) and isinstance(arrived, float) and isnan(sent) and isnan(arrived):
        return True
    try:
        return bool(sent == arrived)
    except (TypeError, ValueError):
        return True


def _fields_of(value: Any) -> dict[str, Any] | None:
    """The fields that count in a comparison. None if the value has no fields."""
    kind: Any = type(value)
    if attrs.has(kind):
        return {field.name: getattr(value, field.name, None) for field in attrs.fields(kind) if field.eq}
    if is_dataclass(kind):
        return {field.name: getattr(value, field.name, None) for field in fields(kind) if field.compare}
    return {name: getattr(value, name, None) for name in (*kind.model_fields, *(value.model_extra or ()))} if is_model(kind) else None


def _is_collection(value: Any) -> bool:
    return isinstance(value, Sequence | Set | Mapping) and not isinstance(value, str | bytes | bytearray | memoryview)


def _becomes(sent: Any, arrived: Any, place: str) -> Change:
    """The change of a value that differs as a whole, with its harm."""
    garbled = isinstance(sent, bytes | bytearray | memoryview) or (isinstance(sent, float) and not isfinite(sent))
    other_class = _fields_of(sent) is not None and _fields_of(arrived) is not None
    harm = Harm.GARBLED if garbled else Harm.ALTERED if other_class or type(sent) is type(arrived) else Harm.RETYPED
    return Change(f"{sent!r:.{SHOWN_MAX}} would arrive as {arrived!r:.{SHOWN_MAX}} @ {place}", harm)
