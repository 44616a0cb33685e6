"""The body of a batch: messages of one topic and queue, back to back.

    totalSize 4 | magic 4 (0) | bodyCRC 4 (0) | flag 4 | bodyLen 4, body | propertiesLen 2, properties

Magic and CRC are written as zero and ignored when read, as in Java. The broker stores each part as a record of its own.
Source: ref:protocol#8.5; `MessageDecoder#encodeMessage`, `#decodeMessage`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

from trmq.errors import LocalProtocolError, RemoteProtocolError
from trmq.message import PROPERTIES_BYTES_MAX

from .codes import ResponseCode

_HEAD = struct.Struct(">iiiii")
_PROPERTIES = struct.Struct(">h")
FIXED_SIZE = 22
"""Bytes of a part without its body and properties."""
PARTS_MAX = 1 << 16
"""The maximum parts of one batch. More empty messages than this would fit into 4 MiB."""


Part = tuple[int, bytes, bytes]
"""One message of a batch: flag, body, properties in their text form."""


def encode_batch(parts: Iterable[tuple[int, bytes, bytes]]) -> bytes:
    """The body of these (flag, body, properties). Raises `LocalProtocolError` for properties that are too long."""
    pieces: list[bytes] = []
    for flag, body, properties in parts:
        if len(properties) > PROPERTIES_BYTES_MAX:
            raise LocalProtocolError(f"properties of {len(properties)} bytes exceed the limit of {PROPERTIES_BYTES_MAX}")
        size = FIXED_SIZE + len(body) + len(properties)
        pieces += (_HEAD.pack(size, 0, 0, flag, len(body)), body, _PROPERTIES.pack(len(properties)), properties)
    return b"".join(pieces)


def decode_batch(body: bytes | memoryview, parts_max: int = PARTS_MAX) -> list[Part]:
    """The parts of a batch body. Raises `RemoteProtocolError` (MESSAGE_ILLEGAL) if lengths do not add up, or for none or too many parts."""
    return list(batch_parts(body, parts_max))


def batch_parts(body: bytes | memoryview, parts_max: int) -> Iterator[Part]:
    """Yield the parts of a batch one by one. A damaged part raises only after the parts before it were yielded."""
    data = bytes(body)
    at = 0
    end = len(body)
    count = 0
    head = _HEAD.unpack_from
    properties_head = _PROPERTIES.unpack_from
    while count < parts_max and at + FIXED_SIZE <= end:
        size, _, _, flag, body_size = head(data, at)
        body_end = at + 20 + body_size
        following = at + size
        if body_size < 0 or following > end or body_end + 2 > following:
            raise _bad_sizes(count, size, body_size, end - at)
        (properties_size,) = properties_head(data, body_end)
        if properties_size < 0 or body_end + 2 + properties_size != following:
            raise _bad(count, f"properties length {properties_size} does not fit a message of {size} bytes")
        yield flag, data[at + 20 : body_end], data[body_end + 2 : following]
        count += 1
        at = following
    if at + FIXED_SIZE <= end:
        raise _bad(parts_max, f"a batch may have at most {parts_max} parts (messages): send smaller batches")
    if at < end:
        raise _bad(count, f"{end - at} bytes are left, but a part (one message) has at least {FIXED_SIZE}")
    if not count:
        raise RemoteProtocolError("the batch body is empty", ResponseCode.MESSAGE_ILLEGAL)


def _bad_sizes(index: int, size: int, body_size: int, left: int) -> RemoteProtocolError:
    """The error for part `index`, whose total size or body length does not fit. `left` counts the bytes from the part's start on."""
    if size < FIXED_SIZE or size > left:
        return _bad(index, f"message size {size} is impossible with {left} bytes left")
    return _bad(index, f"body length {body_size} does not fit a message of {size} bytes")


def _bad(index: int, reason: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"the batch body is invalid at part {index}: {reason}", ResponseCode.MESSAGE_ILLEGAL)
