"""Consumer offsets as JSON in Apache's shape, where integer keys have no quotes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

import msgspec

from trmq.host import Buffer
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import OffsetsAndResets

T = TypeVar("T")
Offsets = dict[str, dict[int, int]]
"""`topic@group` -> queue id -> offset."""
KEYS_MAX = 200
"""The number of keys that one step encodes, in about 0.2 ms."""
LARGE_QUEUES = 1_000
"""A topic with more queues is encoded by itself."""


def decode_offsets(data: Buffer) -> OffsetsAndResets:
    """Decode Apache's format. This quotes the integer keys, so that the fast decoder can read them. If that damages the text, it is not
    valid JSON, and the slow decoder reads the original. Raises `RemoteProtocolError`."""
    text = bytes(data)
    for digit in (b"%d" % number for number in range(10)):
        text = text.replace(b"{" + digit, b'{"' + digit).replace(b"," + digit, b',"' + digit).replace(digit + b":", digit + b'":')
    try:
        return _decoder.decode(text)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return decode_body(data, OffsetsAndResets)


_decoder = msgspec.json.Decoder(OffsetsAndResets, strict=False)


def in_parts(table: dict[str, T]) -> Iterator[dict[str, T]]:
    """The table in parts of at most `KEYS_MAX` keys. It may change between two of them."""
    keys = list(table)
    for first in range(0, len(keys), KEYS_MAX):
        if part := {key: table[key] for key in keys[first : first + KEYS_MAX] if key in table}:
            yield part


def joined(entries: Iterable[bytes]) -> Iterator[bytes]:
    """Put a comma before each piece but the first."""
    mark = b""
    for some in entries:
        yield mark + some
        mark = b","


def _entries(part: dict[str, dict[int, int]]) -> bytes:
    """Encode entries as `"topic@group":{0:7,1:9}`. The encoder quotes integer keys, so all quotes in the inner maps are removed."""
    names = msgspec.json.encode(list(part))[2:-2].split(b'","')
    queues = msgspec.json.encode(list(part.values())).replace(b'"', b"")[2:-2].split(b"},{")
    return b",".join([b'"%b":{%b}' % pair for pair in zip(names, queues, strict=True)])


def entries_of(parts: Iterable[Offsets], quoted_keys: bool) -> Iterator[bytes]:
    """Encode the offsets as pieces of a JSON object, without its braces. A key with many queues gets a piece of its own.

    Such keys are removed from `parts`.
    """
    for part in parts:
        large = {key: part.pop(key) for key in list(part) if len(part[key]) > LARGE_QUEUES}
        for some in (part, *({key: queues} for key, queues in large.items())):
            if some:
                yield msgspec.json.encode(some)[1:-1] if quoted_keys else _entries(some)
