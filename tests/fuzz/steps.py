"""The input of a server's target: a *script*, which is a list of steps in MessagePack.

Random bytes would hardly ever pass a frame's lengths, a signature or HPACK. So a step names the parts of a request, and `encoding.py` makes
the bytes. `Edit`s damage these afterwards.

Each text and each byte string may have placeholders:

    ${popTime}    a *fact*: a value from an earlier answer in this script, or from the deployment
    ${9*5000}     a text, so many times
    "<deep>"      with its quotes: a value of `encoding.ODD_JSON`, which a tree of MessagePack cannot hold
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from trmq.wire.codes import VERSION
from trmq.wire.headers import Int32, Int64

STEPS_MAX = 24
Byte = Annotated[int, Meta(ge=0, le=255)]
Count = Annotated[int, Meta(ge=0, le=1 << 16)]
Int16 = Annotated[int, Meta(ge=-(1 << 15), lt=1 << 15)]
FieldName = Annotated[str, Meta(max_length=100)]


class Edit(Struct):
    """Replaces `size` bytes with `data`. The position `at` wraps around."""

    at: Count
    size: Count
    data: bytes


# --- bodies


class Json(Struct, tag=True):
    """A value in fastjson's dialect. It is standard JSON unless it has an integer key."""

    value: Any


class MessagePack(Struct, tag=True):
    value: Any


class Batch(Struct, tag=True):
    """The flag, the body and the properties of each message."""

    messages: list[tuple[Int32, bytes, bytes]]


class Deflated(Struct, tag=True):
    """A compressed registration. A number is a count, and a text gets its length before it."""

    parts: list[Int32 | bytes]


# --- steps


class Connect(Struct, tag=True):
    """Opens one more connection. An unknown `port` stands for the deployment's first."""

    port: str
    piece_bytes: Byte = 0
    """The start of each write arrives in pieces of this size. 0 does not split it."""
    reads: bool = True
    end: Literal["close", "reset", "silence"] = "close"
    """What becomes of the connection after the script."""


class Close(Struct, tag=True):
    connection: Int16 = -1
    how: Literal["close", "reset", "half"] = "close"


class Wait(Struct, tag=True):
    ms: Count


class Write(Struct, tag=True, kw_only=True):
    """The base of the steps that send bytes."""

    connection: Int16 = -1
    """An index of the script's connections. It wraps around."""
    pause: bool = True
    """Whether the servers run before the next step. If not, both steps arrive in one read."""
    edits: list[Edit] = []


class Raw(Write):
    data: bytes


class Numbers(Write):
    """Big-endian numbers, each with its size in bytes. The replication port reads these."""

    numbers: list[tuple[Literal[2, 4, 8], Int64 | str]]


class Request(Write):
    """A frame of the remoting protocol. With the flag of a response, it answers the server's last request."""

    code: Int32
    fields: dict[FieldName, str] = {}
    body: bytes | Json | MessagePack | Batch | Deflated = b""
    body_edits: list[Edit] = []
    binary: bool = False
    flag: Int32 = 0
    language: str = "JAVA"
    version: Int16 = VERSION
    remark: str = ""
    signer: str = ""
    """A key of `encoding.SIGNERS`. Any other text leaves the request unsigned."""
    stamped: bool = False


class Call(Write):
    """A gRPC call. Without `headers`, it sends more on the last stream.

    A message maps field numbers to values. A list is a repeated field, and a map is a nested message."""

    headers: dict[FieldName, str]
    messages: list[dict[int, Any]]
    body_edits: list[Edit] = []
    ends: bool = True
    frame_bytes: Count = 16384


class Http2Frame(Write):
    """Any frame of HTTP/2. The stream -1 is that of the last call."""

    kind: Byte
    flags: Byte = 0
    stream: Int32 = 0
    payload: bytes = b""


Step = Connect | Close | Wait | Raw | Numbers | Request | Call | Http2Frame
Script = list[Step]

_decoder = msgspec.msgpack.Decoder(Annotated[Script, Meta(max_length=STEPS_MAX)])


def encode_script(script: Script) -> bytes:
    return msgspec.msgpack.encode(script)


def decode_script(data: bytes) -> Script | None:
    """The steps, or None if `data` is no script. libFuzzer begins with an empty input."""
    try:
        return _decoder.decode(data)
    except ValueError:
        return None
