"""Makes the bytes of a script's steps. It takes any values, also those that the product's clients would refuse to send."""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Iterator
from typing import Any

import msgspec

from fuzz.steps import Batch, Call, Deflated, Edit, Json, MessagePack, Numbers, Request
from trmq.credentials import Credentials
from trmq.message import PROPERTIES_BYTES_MAX
from trmq.wire import fastjson
from trmq.wire.batch import encode_batch
from trmq.wire.codes import JSON, ROCKETMQ
from trmq.wire.command import Command, encode_command
from trmq.wire.signature import ACCESS_KEY, NONCE, SIGNATURE, STAMP, signature, signed_values, stamp

APP = Credentials("app", "app-secret")
"""A Normal user with few rights. The peer knows no other password."""
SIGNERS = {"app": APP, "guess": Credentials("inner", "a wrong password")}
REPEATED_BYTES_MAX = 300_000
"""What the repetitions of one script may add. It is more than a request's header may have."""
DEPTH = 40_000
"""Such a body is deeper than Python's stack. It is also long enough for the parsers that work in steps."""
ODD_JSON = {
    "<deep>": b"[" * DEPTH + b"]" * DEPTH,
    "<huge>": b"9" * 30,
    "<endless>": b"9" * 5000,
    "<infinite>": b"1e999",
    "<tiny>": b"1e-325",
    "<nan>": b"NaN",
    "<surrogate>": b'"\\ud800"',
    "<object-key>": b"{{a:[{}]}:0}",
    "<queue-key>": b'{{"brokerName":"a","queueId":0,"topic":"T"}:0}',
}

HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = ACK = 1
END_HEADERS = 4
HTTP2_FRAME_BYTES_MAX = 16384
DATA_FRAMES_MAX = 64
"""A call has at most this many small frames. The rest of its data goes in large ones."""

_PLACEHOLDER = re.compile(rb"\$\{(?:(\w+)|([^*]{1,16})\*([0-9]{1,6}))\}|\"(<[a-z-]+>)\"")
_NUMBER = re.compile("-?[0-9]{1,19}")


class Facts(dict[str, str]):
    """The values of a script's placeholders. An unknown one is 0."""

    repeated_bytes = 0

    def fill(self, value: Any) -> Any:
        """Replace the placeholders in a text, in bytes, or in a tree of these."""
        if isinstance(value, bytes):
            return _PLACEHOLDER.sub(self._replacement, value)
        if isinstance(value, str) and ("${" in value or '"<' in value):
            return self.fill(value.encode()).decode(errors="replace")
        if isinstance(value, dict):
            return {key: self.fill_typed(inner) for key, inner in value.items()}
        if isinstance(value, list):
            return [self.fill_typed(inner) for inner in value]
        return value

    def fill_typed(self, value: Any) -> Any:
        """As `fill`, but a placeholder for a number becomes that number."""
        filled = self.fill(value)
        if isinstance(value, str) and filled != value and _NUMBER.fullmatch(filled):
            return max(int(filled), -(1 << 63))  # MessagePack has no lower number
        return filled

    def _replacement(self, found: re.Match[bytes]) -> bytes:
        name, text, times, odd = found.groups()
        if name:
            return self.get(name.decode(), "0").encode()
        if odd:
            text = ODD_JSON.get(odd.decode(), found[0])
            times = 1
        room = REPEATED_BYTES_MAX - self.repeated_bytes
        repeated = text * min(int(times), room // len(text))
        self.repeated_bytes += len(repeated)
        return repeated


def edited(data: bytes, edits: list[Edit]) -> bytes:
    for edit in edits:
        at = edit.at % (len(data) + 1)
        data = data[:at] + edit.data + data[at + edit.size :]
    return data


def encode_numbers(step: Numbers, facts: Facts) -> bytes:
    data = b""
    for size, value in step.numbers:
        number = facts.fill_typed(value)
        if isinstance(number, int):
            data += (number % 256**size).to_bytes(size)
        else:
            data += number.encode()
    return data


# --- remoting


def encode_request(step: Request, opaque: int, facts: Facts) -> bytes:
    fields = {name: facts.fill(value) for name, value in step.fields.items()}
    body = edited(_encode_body(step.body, facts), step.body_edits)
    if (user := SIGNERS.get(step.signer)) is not None:
        fields[ACCESS_KEY] = user.access_key
        if step.stamped:
            fields[STAMP] = stamp(facts.get(NONCE, ""), opaque, step.code, fields)
        fields[SIGNATURE] = signature(user.secret_key.encode(), signed_values(fields, step.version), body).decode()
    command = Command(step.code, opaque, step.flag, step.language, step.version, facts.fill(step.remark) or None, fields=fields, body=body)
    command.serialize = ROCKETMQ if step.binary else JSON
    return encode_command(command)


def _encode_body(body: bytes | Json | MessagePack | Batch | Deflated, facts: Facts) -> bytes:
    match body:
        case Json(value):
            return facts.fill(fastjson.dumps(facts.fill(value), quoted_keys=False))
        case MessagePack(value):
            data = msgspec.msgpack.encode(facts.fill(value))
            return data.replace(msgspec.msgpack.encode("<deep>"), b"\x91" * DEPTH + b"\x90")
        case Batch(messages):
            return encode_batch((flag, facts.fill(data), facts.fill(text)[:PROPERTIES_BYTES_MAX]) for flag, data, text in messages)
        case Deflated(parts):
            return zlib.compress(b"".join(_registration_part(facts.fill(part)) for part in parts))
    return facts.fill(body)


def _registration_part(part: int | bytes) -> bytes:
    if isinstance(part, int):
        return struct.pack(">i", part)
    return struct.pack(">i", len(part)) + part


# --- gRPC


def http2_frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBi", kind, flags, stream) + payload


def encode_call(step: Call, stream: int, facts: Facts) -> bytes:
    frames = []
    if step.headers:
        block = b"".join(b"\0" + _hpack_text(name) + _hpack_text(facts.fill(value)) for name, value in step.headers.items())
        pieces = list(_pieces(block, HTTP2_FRAME_BYTES_MAX))
        for number, piece in enumerate(pieces, 1):
            kind = HEADERS if number == 1 else CONTINUATION
            frames.append(http2_frame(kind, END_HEADERS if number == len(pieces) else 0, stream, piece))
    messages = [encode_protobuf(facts.fill(message)) for message in step.messages]
    data = edited(b"".join(struct.pack(">BI", 0, len(message)) + message for message in messages), step.body_edits)
    pieces = list(_pieces(data, min(max(1, step.frame_bytes), HTTP2_FRAME_BYTES_MAX))) or [b""]
    for number, piece in enumerate(pieces, 1):
        frames.append(http2_frame(DATA, END_STREAM if step.ends and number == len(pieces) else 0, stream, piece))
    return b"".join(frames)


def _pieces(data: bytes, size: int) -> Iterator[bytes]:
    small_end = min(len(data), size * DATA_FRAMES_MAX)
    for at in range(0, small_end, size):
        yield data[at : at + size]
    for at in range(small_end, len(data), HTTP2_FRAME_BYTES_MAX):
        yield data[at : at + HTTP2_FRAME_BYTES_MAX]


def _hpack_text(text: str) -> bytes:
    """A literal without Huffman coding. Source: RFC 7541, 5.1 and 5.2."""
    data = text.encode()
    if len(data) < 127:
        return bytes([len(data)]) + data
    return b"\x7f" + _varint(len(data) - 127) + data


def encode_protobuf(message: dict[Any, Any]) -> bytes:
    """The type of each value decides its wire type. A key that is no number is left out."""
    return b"".join(_protobuf_field(number, value) for number, value in message.items() if isinstance(number, int))


def _protobuf_field(number: int, value: Any) -> bytes:
    match value:
        case int():
            return _varint(number << 3) + _varint(value)
        case float():
            return _varint(number << 3 | 5) + struct.pack("<d", value)[4:]
        case bytes():
            return _varint(number << 3 | 2) + _varint(len(value)) + value
        case str():
            return _protobuf_field(number, value.encode())
        case dict():
            return _protobuf_field(number, encode_protobuf(value))
        case list():
            return b"".join(_protobuf_field(number, item) for item in value)
    return b""


def _varint(number: int) -> bytes:
    number %= 1 << 64
    data = bytearray()
    while number > 127:
        data.append(number & 127 | 128)
        number >>= 7
    data.append(number)
    return bytes(data)
