"""Reads the input of `trmq produce`, and turns each line into a message."""

from __future__ import annotations

import codecs
import json
import os
import sys
from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from functools import cache
from typing import TYPE_CHECKING, cast

import attrs
import trio

from trmq import message
from trmq.client import Message, Producer
from trmq.errors import MessageIllegal

if TYPE_CHECKING:
    import cattrs

LINE_BYTES_MAX = 32 << 20
# The byte order marks, each with the encoding that it announces. "" needs no decoding. The first match counts.
MARKS = {
    codecs.BOM_UTF8: "",
    codecs.BOM_UTF32_LE: "utf-32-le",  # before UTF-16, whose mark is the beginning of this one
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


@attrs.frozen
class Line:
    """One line of input. A field that is None is taken from the command line, or left out."""

    body: str
    tag: str | None = None
    keys: str | list[str] | None = None
    properties: dict[str, str] | None = None
    sharding_key: str | None = None
    delay_level: int | None = None
    priority: int | None = None
    delay: float | None = None
    deliver_at: str | None = None


EXPECTED = {
    "keys": "a list of strings",
    "properties": "an object of strings",
    "delay_level": "a number",
    "priority": "a number",
    "delay": "a number of seconds",
}
"""The type of each field of `Line`, in words for an error message. The other fields are strings."""
CONSUMED = {
    "message_id",
    "offset_message_id",
    "topic",
    "broker_name",
    "queue_id",
    "queue_offset",
    "born_ms",
    "born_host",
    "store_ms",
    "store_host",
    "reconsume_times",
    "origin_topic",
    "reason",
}
"""Extra fields that `consume` and `dlq export` print. `produce` ignores them, so that it accepts that output."""
# Properties that clients and brokers set. `parse` drops them from a line's properties, because the output of `consume` has them.
RESERVED = {
    message.UNIQ_KEY,
    message.WAIT,
    message.MSG_REGION,
    message.TRACE_ON,
    message.CLUSTER,
    message.MIN_OFFSET,
    message.MAX_OFFSET,
    message.TAGS,
    message.KEYS,
    message.DELAY,
    message.RETRY_TOPIC,
    message.ORIGIN_MESSAGE_ID,
    message.RECONSUME_TIME,
    message.MAX_RECONSUME_TIMES,
    message.REAL_TOPIC,
    message.REAL_QID,
    "CONSUME_START_TIME",
    message.SHARDING_KEY,
    message.TRAN_MSG,
    message.PRODUCER_GROUP,
    "__BORNHOST",
    "BORN_TIMESTAMP",
    message.DEAD_LETTER_REASON,
}


async def lines() -> AsyncIterator[bytes]:
    """The lines of standard input, without line endings. Raises `MessageIllegal` for a line that is too long, and for damaged UTF-16.

    Ctrl-C abandons the reading thread. It uses `os.read`, so that it holds no lock of `sys.stdin`.
    """
    cutter = LineCutter()
    while data := await trio.to_thread.run_sync(os.read, sys.stdin.fileno(), 65536, abandon_on_cancel=True):
        for line in cutter.feed(data):
            yield line
    for line in cutter.feed(b""):
        yield line


class LineCutter:
    """Cuts input into lines. Input that begins with a byte order mark is text, and becomes UTF-8. Other bytes stay as they are."""

    def __init__(self) -> None:
        self._rest = b""
        self._began = False
        """Enough input has come to tell whether it has a byte order mark."""
        self._decoder: codecs.IncrementalDecoder | None = None

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Take more input, and yield the lines that are complete. Empty `data` ends the input. Raises `MessageIllegal`."""
        ends = not data
        if not self._began:
            data = self._rest + data
            self._rest = b""
            # The bytes so far may be the beginning of a longer mark. Wait for more before choosing the encoding.
            if not ends and any(len(data) < len(mark) and mark.startswith(data) for mark in MARKS):
                self._rest = data
                return
            mark = next((mark for mark in MARKS if data.startswith(mark)), b"")
            self._began = True
            self._decoder = codecs.getincrementaldecoder(MARKS[mark])() if MARKS.get(mark) else None
            data = data[len(mark) :]
        *whole, self._rest = (self._rest + self._in_utf8(data, ends)).split(b"\n")
        yield from (line.rstrip(b"\r") for line in (*whole, *([self._rest] if ends and self._rest else ())))
        if len(self._rest) > LINE_BYTES_MAX:
            raise MessageIllegal(f"a line of standard input is longer than {LINE_BYTES_MAX} bytes: is it text?")

    def _in_utf8(self, data: bytes, ends: bool) -> bytes:
        try:
            return data if self._decoder is None else self._decoder.decode(data, ends).encode()
        except UnicodeDecodeError as error:
            raise MessageIllegal(
                f"standard input begins like {error.encoding}, but is not valid in that encoding ({error.reason}): save it as UTF-8"
            ) from None


def parse(producer: Producer, topic: str, line: bytes, number: int, jsonl: bool, given: Line) -> Message:
    """The message of one input line. `given` has the options of the command line. Raises `MessageIllegal` naming the line."""
    found = _read_json(line, number) if jsonl else Line("")
    # A line with its own delay, time or delay level replaces both `--delay` and `--deliver-at`.
    timed = given if found.delay is None and found.deliver_at is None and not found.delay_level else found
    try:
        return producer.prepare(
            topic,
            _unhex(found.body) if jsonl else line,
            tag=given.tag if found.tag is None else found.tag,
            keys=(given.keys or ()) if found.keys is None else found.keys,
            properties={name: value for name, value in (found.properties or {}).items() if name not in RESERVED},
            sharding_key=found.sharding_key,
            priority=found.priority,
            delay_level=found.delay_level or 0,
            delay=timed.delay,
            deliver_at=None if timed.deliver_at is None else _time(timed.deliver_at),
        )
    except MessageIllegal as error:
        raise MessageIllegal(f"line {number}: {error}") from None


def _time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        raise MessageIllegal(f"deliver_at {text!r} is not a time: write it like 2030-01-31T08:00:00+08:00") from None


def _unhex(body: str) -> bytes | str:
    """Decode a body of the form "hex:...", as `consume` prints binary data. Any other text stays as it is."""
    try:
        return bytes.fromhex(body[4:]) if body.startswith("hex:") else body
    except ValueError:
        raise MessageIllegal("body begins with hex: but the rest is not hexadecimal digits") from None


@cache
def _converter() -> cattrs.Converter:
    """The converter from JSON to `Line`. It is made at its first use, so that other commands do not import cattrs."""
    from trmq.structuring import make_converter

    return make_converter()


def _read_json(line: bytes, number: int) -> Line:
    """Parse line `number` of `--jsonl`. Raises `MessageIllegal`, which names the line and, for a wrong type, the first such field."""
    try:
        data = json.loads(line)
    except ValueError as error:
        raise MessageIllegal(f"line {number} is not JSON: {error}") from None
    known = attrs.fields_dict(Line)
    if not isinstance(data, dict) or data.get("body") is None or data.keys() - known.keys() - CONSUMED:
        raise MessageIllegal(f"line {number} must be a JSON object with a body and otherwise only {', '.join(sorted(known))}")
    try:
        return _converter().structure(data, Line)
    except ExceptionGroup as errors:
        name = cast("cattrs.ClassValidationError", errors).group_exceptions()[0][0][1].name
        raise MessageIllegal(f"line {number}: {name} is {json.dumps(data[name])[:60]}: give {EXPECTED.get(name, 'a string')}") from None
