"""`Command`: one request or response. The fields of its header are decoded on demand.

**Shape.** Frame = length 4 | serialize type 1 | header length 3 | header | body. A JSON header is one object (ref:protocol#2), a binary one
a fixed part of 21 bytes with remark and fields (ref:protocol#3). Both carry the same information.

A broker reads millions of commands, so decoding has two stages. The first decodes the outer object and keeps `extFields` as raw text. Then
the handler converts the fields into a typed struct. If strict decoding fails (bare numbers and booleans, nulls, an unknown language), a
slower path tries again, because Java accepts such headers.

The three most frequent answers are formatted directly as text. Their members are in Java's order.

Source: `RemotingCommand`, `RocketMQSerializable`; ref:protocol#1 to #4, #T3 to #T9.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import msgspec

from trmq.errors import LocalProtocolError, RemoteProtocolError

from .codes import FLAG_ONEWAY, FLAG_RESPONSE, JSON, LANGUAGES, ROCKETMQ, VERSION, ResponseCode
from .headers import Header, Int32, header_decoder, header_fields
from .headers.base import EnumName
from .misread import UNKNOWN_OFFSET, safe_refusal
from .repeat import FLAG_MARKED, MARKS

Buffer = bytes | bytearray | memoryview
H = TypeVar("H", bound=Header)

_NO_RAW = msgspec.Raw()
_PREFIX = struct.Struct(">II")
_FIXED = struct.Struct(">hBhiii")
"""The start of a binary header: code, language, version, opaque, flag, remark length."""
_KEY = struct.Struct(">h")
_VALUE = struct.Struct(">i")

FIELDS_MAX = 100
"""Fields of a binary header. Real clients send at most about thirty. A field of ten bytes takes 180 bytes of memory."""
TYPED_BYTES_MAX = 2048
"""Longer extFields are first read as strings, so that a repeated field is converted only once. See `exponents`."""
TEXT_BYTES = 64
"""The memory overhead of a string."""

_quote = msgspec.json.Encoder().encode
_texts = msgspec.json.Decoder(dict[str, str]).decode
_any_value = msgspec.json.Decoder(float_hook=str).decode
_any_object = msgspec.json.Decoder(dict[str, Any], float_hook=str).decode
"""Floats stay strings, because converting a header full of `1e308` would take half a second."""


class Command(msgspec.Struct, gc=False, rename={"raw": "extFields", "fields": " fields", "body": " body", "serialize": " serialize"}):
    """One request or response, as decoded from a frame.

    `code` is a request code or a response code. `opaque` is the request's id, which its response repeats. `serialize` is the header's form:
    `JSON` or `ROCKETMQ` (binary). The extFields are the parameters: `ext` gives them as strings, and `header` as a typed struct.
    """

    code: Int32
    opaque: Int32
    flag: Int32 = 0
    language: EnumName = "JAVA"
    version: Int32 = 0
    remark: str | None = None
    raw: msgspec.Raw = _NO_RAW
    """The undecoded extFields of a JSON header. Private to this module."""
    fields: dict[str, str] | None = None
    """The extFields as a dict. Set by the first use of `ext`, or by the command's creator."""
    body: bytes = b""
    serialize: int = JSON

    @property
    def is_response(self) -> bool:
        return self.flag & FLAG_RESPONSE != 0

    @property
    def is_oneway(self) -> bool:
        return self.flag & FLAG_ONEWAY != 0

    @property
    def awaits_answer(self) -> bool:
        """Whether the sender is known to wait for the answer. Go's client never sets the one-way flag."""
        return not self.is_oneway and self.language != "GO"

    @property
    def ext(self) -> dict[str, str]:
        """The header's extFields, {} when absent. Raises `RemoteProtocolError` if they are not an object."""
        if self.fields is None:
            self.fields = _tolerant_fields(self.raw)
        return self.fields

    def keep(self) -> int:
        """Prepare the command for a long wait: free the header's text around the fields. Returns its approximate size in bytes."""
        self.raw = self.raw.copy()
        texts = [self.remark or "", *self.fields, *self.fields.values()] if self.fields else [self.remark or ""]
        return len(self.body) + len(self.raw) + sum(map(len, texts)) + TEXT_BYTES * len(texts)

    def header(self, kind: type[H]) -> H:
        """Decode the extFields as `kind`. Raises `RemoteProtocolError` (INVALID_PARAMETER) naming the field that is missing or bad."""
        if self.fields is None:
            if len(self.raw) > TYPED_BYTES_MAX:
                return _tolerant_header(_tolerant_fields(self.raw), kind)
            try:
                found: H = header_decoder(kind).decode(self.raw)
                return found
            except (ValueError, RecursionError):
                pass  # try the tolerant path, which also writes the error text
        return _tolerant_header(self.ext, kind)


class LocalCommand(Command, gc=False):
    """A request or an answer inside one process. It is never encoded."""

    content: Any = None
    """The typed header, or the typed body of a request without fields. Its creator keeps the numbers within their types."""
    answers: list[Command] | None = None
    """Where a request's connection collects the answers of `succeed`."""

    @property
    def ext(self) -> dict[str, str]:
        if self.fields is None:
            self.fields = fields_of(self.content) if isinstance(self.content, Header) else {}
        return self.fields

    def header(self, kind: type[H]) -> H:
        return self.content if isinstance(self.content, kind) else _tolerant_header(self.ext, kind)

    def succeed(self, fields: Header, body: bytes) -> bytes:
        """Answer with SUCCESS, by adding the answer to `answers`.

        Returns an empty frame. It stands for the answer, and the caller must write it like any other frame.
        """
        assert self.answers is not None
        self.answers.append(LocalCommand(0, self.opaque, FLAG_RESPONSE, body=body, content=fields))
        return b""


def _tolerant_fields(raw: msgspec.Raw) -> dict[str, str]:
    """Decode extFields into strings, as Java does: bare numbers and booleans count as their text, and nulls as absent."""
    if not bytes(raw):
        return {}
    try:
        return _texts(raw)
    except (ValueError, RecursionError):
        pass  # rare: not all values are strings
    try:
        found = _any_value(raw)
    except (ValueError, RecursionError) as error:
        raise RemoteProtocolError(f"extFields cannot be read: {error}", ResponseCode.INVALID_PARAMETER) from None
    if found is None:
        return {}
    if not isinstance(found, dict):
        raise RemoteProtocolError(f"extFields must be an object of texts, not {type(found).__name__}", ResponseCode.INVALID_PARAMETER)
    return {name: value if isinstance(value, str) else _quote(value).decode() for name, value in found.items() if value is not None}


def _tolerant_header(ext: dict[str, str], kind: type[H]) -> H:
    """Convert string fields to `kind`, if necessary without the empty ones. Raises `RemoteProtocolError` (INVALID_PARAMETER)."""
    try:
        return msgspec.convert(ext, kind, strict=False)
    except ValueError as error:
        complaint = _plain(error, kind)  # only the text: the error and this stack frame would form a reference cycle
    try:  # Java's binary form writes null as "", and some clients send "" for unused fields
        return msgspec.convert({name: value for name, value in ext.items() if value}, kind, strict=False)
    except ValueError:
        pass
    raise RemoteProtocolError(f"{kind.__name__} header: {complaint}", ResponseCode.INVALID_PARAMETER)


def _plain(error: Exception, kind: type[Header]) -> str:
    """The error's text. For a field with a one-letter wire name, it adds the full name."""
    text = str(error)
    for attribute, wire_name in header_fields(kind):
        if len(wire_name) == 1 and (f"field `{wire_name}`" in text or text.endswith(f"$.{wire_name}`")):
            return f"{text} ({attribute})"
    return text


# ------------------------------------------------------------------------------------------------------------------ decoding

decode_header = msgspec.json.Decoder(Command).decode
"""Decodes a JSON header into a command without a body. Raises `ValueError` or `RecursionError` if the types do not match exactly."""


def decode_odd_header(header: bytes, complaint: str) -> Command:
    """Decode a JSON header that `decode_header` refused with `complaint`. Raises `RemoteProtocolError` (fatal) if that fails too."""
    try:
        found = _any_object(header)
        language = found.get("language")
        remark = found.get("remark")
        found["language"] = language if isinstance(language, str) and language in LANGUAGES else "OTHER"
        found["remark"] = remark if isinstance(remark, str) or remark is None else str(remark)
        ext = found.pop("extFields", None)
        kept = {name: found[name] for name in _OUTER_NAMES if found.get(name) is not None}
        command = msgspec.convert(kept, Command, strict=False)
        command.raw = msgspec.Raw(_quote(ext)) if ext is not None else _NO_RAW
        return command
    except (ValueError, RecursionError):
        raise RemoteProtocolError(f"the JSON header is not a command: {complaint}", ResponseCode.SYSTEM_ERROR, fatal=True) from None


_OUTER_NAMES = ("code", "opaque", "flag", "language", "version", "remark")


def decode_binary_header(header: bytes) -> Command:
    """Decode a binary (ROCKETMQ) header into a command without a body. Raises `RemoteProtocolError` (fatal) if it is damaged."""
    size = len(header)
    if size < 21:
        raise _bad_binary(f"{size} bytes are fewer than its fixed part of 21")
    code, language, version, opaque, flag, remark_size = _FIXED.unpack_from(header)
    at = 17 + remark_size
    if remark_size < 0 or at + 4 > size:
        raise _bad_binary(f"remark length {remark_size} does not fit a header of {size} bytes")
    end = at + 4 + int.from_bytes(header[at : at + 4], "big", signed=True)
    if end < at + 4 or end > size:
        raise _bad_binary(f"extFields length {end - at - 4} does not fit a header of {size} bytes")
    try:
        remark = header[17:at].decode() if remark_size else None
        fields = _binary_fields(header, at + 4, end)
    except UnicodeDecodeError as error:
        raise _bad_binary(f"a text is not UTF-8: {error.reason}") from None
    return Command(code, opaque, flag, _names.get(language, "OTHER"), version, remark, fields=fields, serialize=ROCKETMQ)


_names = {number: name for name, number in LANGUAGES.items()}


def _binary_fields(header: bytes, at: int, end: int) -> dict[str, str]:
    """Decode the extFields in `header[at:end]`. Each is: key length 2 | key | value length 4 | value."""
    fields: dict[str, str] = {}
    key_size_at = _KEY.unpack_from
    value_size_at = _VALUE.unpack_from
    for _ in range(FIELDS_MAX + 1):
        if at == end:
            return fields
        if end - at < 6:
            raise _bad_binary(f"extFields end with {end - at} bytes that are not a field")
        (key_size,) = key_size_at(header, at)
        value_at = at + key_size + 6
        if key_size < 0 or value_at > end:
            raise _bad_binary(f"key length {key_size} does not fit extFields of {end - at} more bytes")
        (value_size,) = value_size_at(header, value_at - 4)
        next_at = value_at + value_size
        if value_size < 0 or next_at > end:
            raise _bad_binary(f"value length {value_size} does not fit extFields of {end - value_at} more bytes")
        fields[str(header[at + 2 : value_at - 4], "utf-8")] = str(header[value_at:next_at], "utf-8")
        at = next_at
    raise _bad_binary(f"it has more than {FIELDS_MAX} fields")


def _bad_binary(reason: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"the binary header is damaged: {reason}", ResponseCode.SYSTEM_ERROR, fatal=True)


# ------------------------------------------------------------------------------------------------------------------ encoding


def fields_of(header: Header | Mapping[str, str] | None) -> dict[str, str]:
    """Convert a header to extFields: wire names with texts, as Java's `toString` writes them. None members are left out."""
    if header is None:
        return {}
    if not isinstance(header, Header):
        return dict(header)
    return {
        wire_name: "true" if value is True else "false" if value is False else str(value)
        for wire_name, value in zip(header.__struct_encode_fields__, msgspec.structs.astuple(header), strict=True)
        if value is not None
    }


def _frame(header: bytes, serialize: int, body: Buffer) -> bytes:
    size = len(header)
    return b"".join((_PREFIX.pack(4 + size + len(body), serialize << 24 | size), header, body))


def _json_header(code: int, opaque: int, flag: int, language: str, version: int, remark: str | None, ext: dict[str, str] | None) -> bytes:
    fields = b"" if ext is None else b'"extFields":%b,' % _quote(ext)
    note = b"" if remark is None else b'"remark":%b,' % _quote(remark)
    return b'{"code":%d,%b"flag":%d,"language":"%b","opaque":%d,%b"serializeTypeCurrentRPC":"JSON","version":%d}' % (
        code,
        fields,
        flag,
        language.encode(),
        opaque,
        note,
        version,
    )


def _binary_header(code: int, opaque: int, flag: int, language: str, version: int, remark: str | None, ext: dict[str, str] | None) -> bytes:
    note = (remark or "").encode()
    parts: list[bytes] = []
    for name, value in (ext or {}).items():
        key = name.encode()
        text = value.encode()
        parts += (_KEY.pack(len(key)), key, _VALUE.pack(len(text)), text)
    fields = b"".join(parts)
    number = (code + 0x8000 & 0xFFFF) - 0x8000  # int16 on the wire: larger codes are cut, as Java cuts them (ref:protocol#T9)
    head = _FIXED.pack(number, LANGUAGES.get(language, LANGUAGES["OTHER"]), version, opaque, flag, len(note))
    return b"".join((head, note, _VALUE.pack(len(fields)), fields))


def encode_command(command: Command) -> bytes:
    """Encode a decoded command as a frame again. Its signature stays valid.

    Raises `RemoteProtocolError` if its fields cannot be read.
    """
    make = _json_header if command.serialize == JSON else _binary_header
    language = command.language if command.language in LANGUAGES else "OTHER"
    # The remark marks a repeated or forwarded send. The kernel reads no remark, so the flag must leave the request to its handler.
    flag = command.flag | FLAG_MARKED if (command.remark or "").startswith(MARKS) else command.flag
    header = make(command.code, command.opaque, flag, language, command.version, command.remark, command.ext)
    return _frame(header, command.serialize, command.body)


def encode_request(
    code: int,
    opaque: int,
    fields: Header | Mapping[str, str] | None = None,
    body: Buffer = b"",
    *,
    oneway: bool = False,
    serialize: int = JSON,
    language: str = "PYTHON",
    version: int = VERSION,
    mark: str | None = None,
) -> bytes:
    """Encode a request as a frame. It always has extFields, because brokers do not check them for null.

    `mark` marks a repeated or forwarded send (`wire.repeat`). Raises `LocalProtocolError` for a code that a binary header cannot carry.
    """
    flag = FLAG_ONEWAY if oneway else 0
    if mark is not None:
        flag |= FLAG_MARKED
    if serialize == JSON:
        return _frame(_json_header(code, opaque, flag, language, version, mark, fields_of(fields)), JSON, body)
    if code > 32767:
        raise LocalProtocolError(f"request code {code} does not fit a binary header (at most 32767); use the JSON form")
    return _frame(_binary_header(code, opaque, flag, language, version, mark, fields_of(fields)), ROCKETMQ, body)


def encode_response(
    request: Command, code: int, fields: Header | Mapping[str, str] | None = None, *, remark: str | None = None, body: Buffer = b""
) -> bytes:
    """Encode the answer to `request`, with its opaque, its header form and our version. It always has extFields (ref:protocol#T4).

    A refusal that the client would misread gets a safe form (`wire.misread`). If that form is to send nothing, the frame is empty.
    """
    if code:
        match safe_refusal(request, code):
            case "silence":
                return b""
            case "unknown offset":
                code = ResponseCode.SUCCESS
                fields = {"offset": UNKNOWN_OFFSET}
    make = _json_header if request.serialize == JSON else _binary_header
    return _frame(make(code, request.opaque, FLAG_RESPONSE, "JAVA", VERSION, remark, fields_of(fields)), request.serialize, body)


_TAIL = f',"serializeTypeCurrentRPC":"JSON","version":{VERSION}}}'
HEADER_END = _TAIL.encode()
"""What follows the opaque in a JSON header without a remark."""
_PLAIN_OK = b'{"code":0,"extFields":{},"flag":1,"language":"JAVA","opaque":%d' + HEADER_END


def plain_ok(request: Command) -> bytes:
    """Encode the answer SUCCESS without fields, such as the answer to an ack."""
    if request.serialize != JSON:
        return encode_response(request, ResponseCode.SUCCESS)
    header = _PLAIN_OK % request.opaque
    return _PREFIX.pack(4 + len(header), len(header)) + header


DEFAULT_REGION = "DefaultRegion"


def send_ok(
    request: Command,
    code: int,
    msg_id: str,
    queue_id: int,
    queue_offset: int,
    extra: str = "",
    *,
    region: str = DEFAULT_REGION,
    trace_on: bool = True,
    more: Mapping[str, str] | None = None,
) -> bytes:
    """Encode the answer to a send that was stored (codes 0, 10, 11, 12).

    `msg_id` holds the comma-joined offset message ids, `queue_offset` belongs to the first. `extra` is the transactionId (Apache
    sends the UNIQ_KEY there), "" leaves it out; `more` takes rare fields such as recallHandle or batchUniqId.
    """
    trace = "true" if trace_on else "false"
    if request.serialize != JSON or region != DEFAULT_REGION:
        fields = {"queueId": str(queue_id), "transactionId": extra, "msgId": msg_id, "TRACE_ON": trace, "MSG_REGION": region}
        fields["queueOffset"] = str(queue_offset)
        if not extra:
            del fields["transactionId"]
        return encode_response(request, code, fields | dict(more or {}))
    if extra:
        extra = f'"transactionId":{_quote(extra).decode()},'
    end = f",{_quote(more).decode()[1:]}" if more else "}"
    header = (
        f'{{"code":{code},"extFields":{{"queueId":"{queue_id}",{extra}"msgId":"{msg_id}","TRACE_ON":"{trace}","MSG_REGION":"{region}",'
        f'"queueOffset":"{queue_offset}"{end},"flag":1,"language":"JAVA","opaque":{request.opaque}{_TAIL}'
    ).encode()
    size = len(header)
    return _PREFIX.pack(4 + size, size) + header


def with_code(answer: bytes, code: int) -> bytes:
    """Return a frame of `send_ok` with another response code in place of 0."""
    if answer[4] == ROCKETMQ:
        return answer[:8] + code.to_bytes(2) + answer[10:]
    # The JSON header begins with `{"code":0`, so its first zero is the code.
    return _frame(answer[8:].replace(b"0", b"%d" % code, 1), JSON, b"")


def send_ok_for(region: str, trace_on: bool) -> Callable[..., bytes]:
    """Return `send_ok` for a broker's regionId and traceOn. A producer traces a message only if the answer allows it."""
    return send_ok if region == DEFAULT_REGION and trace_on else partial(send_ok, region=region, trace_on=trace_on)


def pull_answer(
    request: Command,
    code: int,
    remark: str | None,
    suggest: int,
    next_offset: int,
    min_offset: int,
    max_offset: int,
    slices: Sequence[Buffer],
    size: int,
) -> bytes:
    """Encode the answer to a pull.

    `slices` are whole records with `size` bytes together, which are copied once. `remark` is the store status, such as "FOUND".

    `suggest` is the broker id to pull from next; `next_offset` is the client's next offset, also with codes 19, 20, 21 (ref:protocol#T5).
    """
    if request.serialize != JSON:
        header = _binary_header(
            code,
            request.opaque,
            FLAG_RESPONSE,
            "JAVA",
            VERSION,
            remark,
            {
                "suggestWhichBrokerId": str(suggest),
                "nextBeginOffset": str(next_offset),
                "maxOffset": str(max_offset),
                "minOffset": str(min_offset),
            },
        )
    else:
        note = "" if remark is None else f',"remark":{_quote(remark).decode()}'
        header = (
            f'{{"code":{code},"extFields":{{"suggestWhichBrokerId":"{suggest}","nextBeginOffset":"{next_offset}",'
            f'"maxOffset":"{max_offset}","minOffset":"{min_offset}"}},"flag":1,"language":"JAVA","opaque":{request.opaque}{note}{_TAIL}'
        ).encode()
    length = len(header)
    return b"".join((_PREFIX.pack(4 + length + size, request.serialize << 24 | length), header, *slices))
