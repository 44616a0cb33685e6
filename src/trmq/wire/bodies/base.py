"""The base class of JSON bodies, and the functions that encode and decode them.

Members are camelCase on the wire unless named; unknown ones are ignored, absent or null ones take their defaults. Defaults are those of
the Java classes, so that `SubscriptionGroupConfig(group_name=…)` means the same in both languages.
Source: ref:protocol#10.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Any, TypeVar, cast, get_args, get_origin

import msgspec

from trmq.errors import RemoteProtocolError
from trmq.wire import fastjson
from trmq.wire.codes import ResponseCode
from trmq.wire.exponents import trial_text
from trmq.wire.fastjson import Steps, run

T = TypeVar("T")
STEP_BYTES = 4096
"""A shorter piece of a body does not get its own step."""
FIRST_STEP_BYTES = 16 * 1024
"""A longer body is not decoded in the first step, because thousands of requests may wait after that step. A decoded body takes twenty times
the memory, and no budget counts that."""
LONG_BYTES = 1 << 20
"""Each pass over a longer text is a step of its own."""

PART_BYTES = 16 * 1024
"""One step reads this many bytes of a map, and on to the end of an entry."""
CUTS_MAX = 32
"""The most positions behind `PART_BYTES` that are tried as the end of an entry."""

_AFTER_OBJECT = re.compile(rb"}\s*+,")
MEMBERS_MAX = 200
"""Entries of a map that are encoded at once, about 0.2 ms."""
ITEMS_MAX = 10
"""Items of a list that are encoded at once. Each may contain maps."""

ENUMS = {
    "consumeType": ("CONSUME_ACTIVELY", "CONSUME_PASSIVELY", "CONSUME_POP"),
    "messageModel": ("BROADCASTING", "CLUSTERING"),
    "consumeFromWhere": (
        "CONSUME_FROM_LAST_OFFSET",
        "CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST",
        "CONSUME_FROM_MIN_OFFSET",
        "CONSUME_FROM_MAX_OFFSET",
        "CONSUME_FROM_FIRST_OFFSET",
        "CONSUME_FROM_TIMESTAMP",
    ),
}
"""Members that are Java enums, with their names in order. The C++ client sends the ordinal, and fastjson accepts both forms."""


class Body(msgspec.Struct, rename="camel"):
    """Base of the JSON bodies. An integer key is an `Int64`, because a peer could choose larger numbers with the same hash."""


def decode_body(data: bytes | bytearray | memoryview | str, kind: type[T]) -> T:
    """Decode `data` as `kind`, at once. Raises `RemoteProtocolError` (INVALID_PARAMETER) naming the member that is missing or bad."""
    return run(decode_in_steps(data, kind))


def decode_in_steps(data: bytes | bytearray | memoryview | str, kind: type[T]) -> Steps[T]:
    """Decode an untrusted body of any size as `kind`. Non-standard JSON is read in steps."""
    if len(data) > FIRST_STEP_BYTES:
        yield
    try:
        found: T = yield from _standard(data, kind)
        return found
    except (ValueError, TypeError, RecursionError):
        pass  # fastjson's dialect, nulls, or invalid JSON: the tolerant parser decides
    return (yield from dialect_in_steps(data, kind))


def _standard(data: bytes | bytearray | memoryview | str, kind: Any) -> Steps[Any]:
    """Decode standard JSON with msgspec. A text with many negative exponents is first tried in a harmless form (`wire.exponents`)."""
    if trial := (yield from trial_text(data)):
        _decoder(kind).decode(trial)
        yield
    return _decoder(kind).decode(data)


def dialect_in_steps(data: bytes | bytearray | memoryview | str, kind: type[T]) -> Steps[T]:
    """Decode a body with the tolerant parser, without trying standard JSON first."""
    if not data:
        raise RemoteProtocolError(f"{_name(kind)} body is missing", ResponseCode.INVALID_PARAMETER)
    if trial := (yield from trial_text(data)):
        yield from _dialect(trial, kind)
    return (yield from _dialect(data, kind))


def _dialect(data: bytes | bytearray | memoryview | str, kind: type[T]) -> Steps[T]:
    """Parse fastjson's dialect in steps, and convert the result to `kind`. Raises `RemoteProtocolError`."""
    plain = yield from fastjson.read_in_steps(data, ENUMS)
    try:
        return msgspec.convert(plain, kind, strict=False)
    except (ValueError, TypeError) as error:
        raise RemoteProtocolError(f"{_name(kind)} body: {error}", ResponseCode.INVALID_PARAMETER) from None


def decode_table(data: bytes, kind: type[T]) -> Steps[T]:
    """Decode a body with large tables. The text is split between entries, which is fast, and each step decodes some of them."""
    try:
        members = _decoder(dict[str, msgspec.Raw]).decode(data)
        if len(data) > LONG_BYTES:
            yield
        found: dict[str, Any] = {}
        for field in _fields(cast(Any, kind)):
            text = members.get(field.encode_name)
            if text is not None and get_origin(field.type) is dict and get_args(field.type)[0] is str:
                found[field.name] = yield from map_in_steps(text, get_args(field.type)[1])
            elif text is not None:
                found[field.name] = yield from _standard(memoryview(text), field.type)
        return kind(**found)
    except (ValueError, TypeError, RecursionError):
        pass  # not standard JSON
    other = yield from decode_in_steps(data, kind)
    return other


def map_in_steps(text: msgspec.Raw, kind: Any, part_bytes_max: int = 1 << 62) -> Steps[dict[str, Any]]:
    """Decode a map with values of `kind`, in steps if they are objects. Raises `ValueError` for other content, and `RemoteProtocolError` if
    one step would read more than `part_bytes_max`."""
    found: dict[str, Any] = {}
    head = b""
    rest = memoryview(text)
    while rest:
        if len(text) > STEP_BYTES:
            yield
        part, rest = _first_entries(head, rest, part_bytes_max)
        if len(part) > part_bytes_max:
            raise RemoteProtocolError(
                "the JSON body cannot be read: an entry of one of its maps is too large, or is not an object",
                ResponseCode.INVALID_PARAMETER,
            )
        found |= yield from _standard(part, dict[str, kind])
        head = b"{"
    return found


def _first_entries(head: bytes, text: memoryview, size_max: int) -> tuple[bytes, memoryview]:
    """Split a map's text into a complete map with the first entries, and the rest. `head` is the `{` that a rest lacks.

    A comma separates two entries if replacing it by `}` gives valid JSON. If no such comma is found, the first map has all entries.
    """
    for comma in islice(_AFTER_OBJECT.finditer(text, PART_BYTES, size_max), CUTS_MAX):
        part = b"".join((head, text[: comma.end() - 1], b"}"))
        with suppress(ValueError):
            _decoder(msgspec.Raw).decode(part)
            return part, text[comma.end() :]
    return head + text, text[:0]


def encode_body(value: Any, *, quoted_keys: bool = False) -> bytes:
    """Encode `value` as compact JSON, without None members. `quoted_keys` says whether integer keys are quoted or bare.

    Members are sorted, but a map with more than `MEMBERS_MAX` entries is sorted only piece by piece.
    """
    return b"".join(body_pieces(value, quoted_keys=quoted_keys)) if _is_large(value) else _encode(value, quoted_keys)


def encode_in_steps(value: Any, *, quoted_keys: bool = False) -> Steps[bytes]:
    """Encode a body in steps, because it may contain a large table."""
    pieces = []
    size = 0
    for piece in body_pieces(value, quoted_keys=quoted_keys):
        pieces.append(piece)
        size += len(piece)
        if size > STEP_BYTES:
            size = 0
            yield
    text = b"".join(pieces)
    if len(text) > LONG_BYTES:
        pieces.clear()
        yield
    return text


def body_pieces(value: Any, *, quoted_keys: bool = False) -> Iterator[bytes]:
    """Encode a body piece by piece. Each piece of a large map has up to `MEMBERS_MAX` entries, and the map may change between pieces.

    Only one piece is sorted at a time. The encoder's sort may take quadratic time, and recurse once per entry.
    """
    if isinstance(value, msgspec.Struct) and _is_large(value):
        mark = b"{"
        for wire, name in _members(type(value)):
            member = getattr(value, name)
            if member is not None and member is not msgspec.UNSET:
                yield mark + wire
                yield from body_pieces(member, quoted_keys=quoted_keys)
                mark = b","
        yield b"{}" if mark == b"{" else b"}"
    elif type(value) is dict and _is_large(value):
        mark = b"{"
        names = list(value)
        for first in range(0, len(names), MEMBERS_MAX):
            part = {name: value[name] for name in names[first : first + MEMBERS_MAX] if name in value}
            for name in [name for name, member in part.items() if _is_large(member)]:
                # Write only `key:`, by cutting `{` and `0}` off a map with one entry.
                yield mark + _encode({name: 0}, quoted_keys)[1:-2]
                yield from body_pieces(part.pop(name), quoted_keys=quoted_keys)
                mark = b","
            text = _encode(part, quoted_keys)
            if text != b"{}":
                yield mark + text[1:-1]
                mark = b","
        yield b"{}" if mark == b"{" else b"}"
    elif type(value) is list and _is_large(value):
        mark = b"["
        for item in value:
            yield mark
            yield from body_pieces(item, quoted_keys=quoted_keys)
            mark = b","
        yield b"]"
    else:
        yield _encode(value, quoted_keys)


def in_order(value: Any, levels: int = fastjson.DEPTH_MAX) -> Any:
    """Return an untyped value from a peer with all its maps sorted, so that it is safe to keep and to encode again.

    The encoder is fast for sorted maps. A hundred thousand keys in a hostile order can block it for half a minute, or crash the process.
    Raises `RemoteProtocolError` if the nesting is deeper than `levels`.
    """
    if not isinstance(value, dict | list):
        return value
    if not levels:
        raise RemoteProtocolError(
            f"the JSON is nested too deeply: it may be nested {fastjson.DEPTH_MAX} levels deep at most", ResponseCode.INVALID_PARAMETER
        )
    if isinstance(value, list):
        return [in_order(one, levels - 1) for one in value]
    return {name: in_order(value[name], levels - 1) for name in sorted(value, key=str)}


def _encode(value: Any, quoted_keys: bool) -> bytes:
    """Encode `value` at once: with msgspec if it has no None member and only string keys, else with `fastjson.dumps`."""
    try:
        data = _sorted_encoder.encode(value)  # many times faster, but writes None and accepts only string keys
    except TypeError:
        data = b":null"
    return data if b":null" not in data else fastjson.dumps(value, quoted_keys=quoted_keys)


_sorted_encoder = msgspec.json.Encoder(order="sorted")
_fields = cache(msgspec.structs.fields)  # it evaluates the annotations at every call


@cache
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind, strict=False, float_hook=float)  # as `fastjson.read_standard`


def _name(kind: Any) -> str:
    return getattr(kind, "__name__", str(kind))


@cache
def _members(kind: type[msgspec.Struct]) -> list[tuple[bytes, str]]:
    """List a struct's members in the alphabetical order of the wire, each as (the encoded `"name":`, the attribute's name)."""
    names = zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True)
    return [(msgspec.json.encode(wire) + b":", name) for wire, name in sorted(names)]


def _is_large(value: Any) -> bool:
    """Whether `value` contains, at any depth, a map or list that is too large to encode at once."""
    if isinstance(value, msgspec.Struct):
        return any(_is_large(getattr(value, name)) for name in _maps(type(value)))
    if type(value) is dict:
        return len(value) > MEMBERS_MAX or any(map(_is_large, value.values()))
    return type(value) is list and (len(value) > ITEMS_MAX or any(map(_is_large, value)))


@cache
def _maps(kind: type[msgspec.Struct]) -> tuple[str, ...]:
    """The members that may be slow to encode: maps, and structs with a map or a None. The fast encoder cannot omit None."""
    found = []
    for field in msgspec.structs.fields(kind):
        for part in (field.type, *get_args(field.type)):
            is_struct = isinstance(part, type) and issubclass(part, msgspec.Struct)
            if get_origin(part) is dict or (is_struct and (_maps(part) or None in part.__struct_defaults__)):
                found.append(field.name)
    return tuple(found)
