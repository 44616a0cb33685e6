"""The targets that need no server. Each has a function that checks one input, and one that makes the seeds.

The first byte of an input chooses how the rest is read: the size of the pieces in which it arrives, or its type.
JSON may have the placeholders of `steps.py`, because libFuzzer makes no long or deep text by itself.
"""

from __future__ import annotations

import json
import random
import zlib
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any

import msgspec

from fuzz.encoding import Facts, encode_request
from fuzz.oracles import require
from fuzz.seeds import broker, names, openings
from fuzz.seeds.examples import example
from fuzz.steps import Request
from trmq.common.record import MAGIC_BLANK, encode_record
from trmq.errors import RemoteProtocolError
from trmq.relay.frames import FrameCutter
from trmq.replica import epoch_transfer, transfer
from trmq.replica.epochs import Epoch, EpochList
from trmq.wire import fastjson
from trmq.wire.bodies import Body, decode_body, encode_body
from trmq.wire.bodies.base import decode_table
from trmq.wire.codes import JSON, ResponseCode
from trmq.wire.command import Command, encode_command, encode_response
from trmq.wire.frame import FrameBuffer, FrameDecoder
from trmq.wire.headers import Header
from trmq.wire.proxy_protocol import V2_BYTES_MAX, BadHeader, encode_header, parse_header
from trmq.wire.registration import decode_registration
from trmq_lab import bad_input

SEGMENT_BYTES = 1024


def pieces(data: bytes, size: int) -> Iterator[bytes]:
    return (data[at : at + size] for at in range(0, len(data), size))


@cache
def subclasses(base: type) -> list[type]:
    """All types below `base` in the modules of the wire format, which the seeds have imported."""
    found = {kind for child in base.__subclasses__() for kind in (child, *subclasses(child))}
    return sorted((kind for kind in found if kind.__module__.startswith("trmq.wire.")), key=lambda kind: (kind.__module__, kind.__name__))


# --- frames


def check_frames(data: bytes) -> None:
    """The pieces do not matter. The proxy cuts as the servers do. Each header is read or refused, and each command can be answered."""
    if len(data) < 2:
        return
    stream = data[2:]
    commands, whole = _decoded(FrameDecoder(), [stream])
    again, split = _decoded(FrameDecoder(commands_max=2), pieces(stream, data[0] + 1))
    frames, _ = _decoded(FrameCutter(), pieces(stream, data[0] + 1))
    require(again == commands, "the size of the pieces changes the commands")
    if split.failed is not None or split.pending >= 8:  # a decoder may wait for eight bytes before it judges a frame
        require((split.failed is None) == (whole.failed is None), "the size of the pieces decides whether the stream is valid")
    require(len(frames) >= len(commands), "the proxy refuses a frame that a server takes")
    for command, frame in zip(commands, frames, strict=False):
        require((frame.code, frame.opaque, frame.flag) == (command.code, command.opaque, command.flag), "the proxy reads another header")
        kinds = subclasses(Header)
        with suppress(RemoteProtocolError):
            command.header(kinds[data[1] % len(kinds)])
        _check_answer(command)
        with suppress(RemoteProtocolError):
            _check_copy(command)


def _decoded(decoder: FrameBuffer[Any], reads: Any) -> tuple[list[Any], FrameBuffer[Any]]:
    found = []
    for data in reads:
        found += decoder.feed(data)
        while decoder.more:
            found += decoder.feed(b"")
    return found, decoder


def _check_answer(command: Command) -> None:
    answer = encode_response(command, ResponseCode.SYSTEM_ERROR, remark=command.remark)
    opaques = [one.opaque for one in FrameDecoder().feed(answer)]
    require(opaques == [command.opaque] or not answer, "the answer is no frame with the request's opaque")


def _check_copy(command: Command) -> None:
    """A former master passes a request on in this way."""
    copies = FrameDecoder().feed(encode_command(command))
    require([(one.code, one.ext, one.body) for one in copies] == [(command.code, command.ext, command.body)], "the copy differs")


def frame_seeds() -> list[bytes]:
    seeds = [bytes([7, 0]) + data for _, _, data in bad_input.samples(random.Random(0), "clients") if len(data) < 1000]
    for number, kind in enumerate(subclasses(Header)):
        step = broker.request(10, kind, b"body", whole=True)
        binary = msgspec.structs.replace(step, binary=True, remark="remark")
        seeds.append(bytes([number, number]) + encode_request(step, 1, Facts()) + encode_request(binary, 2, Facts()))
        unquoted = {"code": "10", "opaque": 1, "language": 0, "remark": None, "extFields": Facts().fill(example(kind))}
        seeds.append(bytes([255, number]) + bad_input.frame(json.dumps(unquoted).encode(), serialize=JSON))
    return seeds


# --- JSON

PLAIN = 254
COMPRESSED = 255
"""First bytes for the two forms of a registration. The input has the second form before its compression."""


def check_json(data: bytes) -> None:
    """A text is read or refused. The tolerant parser agrees with the standard one. A body that was read can be written and read again."""
    if not data:
        return
    text = Facts().fill(data[1:])
    with suppress(RemoteProtocolError):
        if data[0] == COMPRESSED:
            decode_registration(zlib.compress(text, 0), compressed=True)
        elif data[0] == PLAIN:
            decode_registration(text, compressed=False)
        else:
            _check_untyped(text)
            _check_typed(text, subclasses(Body)[data[0] % len(subclasses(Body))])


def _check_untyped(text: bytes) -> None:
    value = fastjson.run(fastjson.read_in_steps(text))
    fastjson.dumps(value, quoted_keys=False)
    with suppress(ValueError):
        require(fastjson.read_standard(text) == value, "the two parsers read different values")


def _check_typed(text: bytes, kind: type) -> None:
    with suppress(RemoteProtocolError):
        fastjson.run(decode_table(text, kind))
    body = decode_body(text, kind)
    require(all(key in fastjson.INTEGERS for key in _integer_keys(body)), "a peer can choose keys with the same hash")
    written = encode_body(body, quoted_keys=True)  # the tolerant parser, which bare keys need, reads only numbers of 64 bits
    try:
        decode_body(written, kind)
    except RemoteProtocolError as error:
        require(False, f"a body was read, but its own text is refused: {error}")


def _integer_keys(value: Any) -> Iterator[int]:
    if isinstance(value, msgspec.Struct):
        value = list(msgspec.structs.astuple(value))
    if isinstance(value, dict):
        yield from (key for key in value if isinstance(key, int))
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _integer_keys(item)


def json_seeds() -> list[bytes]:
    values = [Facts().fill(example(kind)) for kind in subclasses(Body)]
    seeds = [bytes([number]) + fastjson.dumps(value, quoted_keys=quoted) for number, value in enumerate(values) for quoted in (False, True)]
    seeds.append(b'\0{a:\'it\\\'s\', {"brokerName":"a","queueId":0,"topic":"T"}:[1.5e3,NaN,null,], {k:[{}]}:-1, consumeType:1,}')
    plain, compressed = (_body_of(names.registration(compressed=compressed)) for compressed in (False, True))
    long = plain.replace(b"SINGLE_TAG", b"${x*40000}")  # a long registration has a parser of its own
    standard = long.replace(b"{0:", b'{"0":')
    return [*seeds, *(bytes([PLAIN]) + text for text in (plain, long, standard)), bytes([COMPRESSED]) + zlib.decompress(compressed)]


def _body_of(step: Request) -> bytes:
    (command,) = FrameDecoder().feed(encode_request(step, 1, Facts()))
    return command.body


# --- the header of the PROXY protocol


def check_proxy_header(data: bytes) -> None:
    """A header is read, refused or awaited, within its limit. Later bytes do not change it, and the proxy can pass its addresses on."""
    try:
        header = parse_header(data)
    except BadHeader:
        return
    if header is None:
        require(len(data) < V2_BYTES_MAX, "the parser waits for a header beyond the limit")
    elif header.size:
        require(parse_header(data[: header.size]) == header, "the bytes after the header change it")
        require(parse_header(data[: header.size - 1]) is None, "the header is complete before its last byte")
        if header.ends is not None:
            passed = parse_header(encode_header(*header.ends))
            require(passed is not None and passed.ends == header.ends, "the proxy passes other addresses on")


def proxy_header_seeds() -> list[bytes]:
    return [header + b"more" for header in openings.HEADERS]


# --- a master's bytes, as its slave reads them


def check_records(data: bytes) -> None:
    """The bytes are taken or refused, and the pieces do not matter. A false master is a peer that has registered at a name server."""
    if len(data) < 2:
        return
    stream = data[2:]
    with suppress(transfer.PeerRefused):
        epoch_transfer.decode_welcome(stream)
    whole = _copied(data[1], [stream])
    split = _copied(data[1], pieces(stream, data[0] + 1))
    require(whole is None or split is None or whole == split, "the size of the pieces changes the log")


def _copied(mode: int, reads: Any) -> bytes | None:
    """The bytes that a slave appends to its log. None if it refuses the master."""
    start = None if mode & 2 else 0
    end = epoch_transfer.EpochSlaveEnd(start, SEGMENT_BYTES, 2) if mode & 1 else transfer.SlaveEnd(start, SEGMENT_BYTES)
    log = b""
    try:
        for data in reads:
            if (taken := end.feed(data)) is not None:
                offset, records = taken
                require(offset + len(records) == end.end, "the records do not end where the slave's log does")
                log += records
    except transfer.PeerRefused:
        return None
    return log


def record_seeds() -> list[bytes]:
    log = b""
    for host, topic in (bytes(8), b"T"), (bytes(20), b"T"), (bytes(8), b"t" * 200), (bytes(8), b"T"):
        log += encode_record(topic, 0, 0, len(log), b"", b"KEYS\1k\2", 0, 0, 1, host, 2, host)
    log += encode_record(b"T", 0, 0, len(log), b"body", b"", 0, 0, 1, bytes(8), 2, bytes(8))
    room = SEGMENT_BYTES - len(log)
    log += (room.to_bytes(4) + MAGIC_BLANK.to_bytes(4)).ljust(room, b"\0")
    seeds = [b"\0\0" + epoch_transfer.encode_welcome(EpochList.listed([Epoch(1, 0), Epoch(2, 100)]), 200)]
    for size in 150, SEGMENT_BYTES:
        frames = [(at, log[at : at + size]) for at in range(0, len(log), size)]
        default = b"".join(transfer.encode_header(at, len(body)) + body for at, body in frames)
        with_epochs = b"".join(epoch_transfer.FRAME.pack(epoch_transfer.TRANSFER, len(body), at, 1, 0, at) + body for at, body in frames)
        seeds += [bytes([50, mode]) + (with_epochs if mode & 1 else default) for mode in range(4)]
    return seeds
