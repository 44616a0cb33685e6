"""Sends as a proxy passes them on: the same request with a mark or without."""

from __future__ import annotations

from typing import Any

import trio

from simulated.broker.harness import Client, send_header
from trmq.message import encode_properties
from trmq.wire.batch import encode_batch
from trmq.wire.command import Command
from trmq.wire.headers import Header
from trmq.wire.repeat import repeat_mark

Request = tuple[int, Header, bytes]
AGAIN = repeat_mark("")


def one(
    key: str = "k", properties: dict[str, str] | None = None, topic: str = "T", body: bytes = b"", code: int = 310, **header: Any
) -> Request:
    text = encode_properties(({"UNIQ_KEY": key} if key else {}) | (properties or {})).decode()
    return code, send_header(topic, text, **header), body or key.encode() or b"x"


def many(*keys: str, topic: str = "T", **own: str) -> Request:
    """As in Go's batches, "" is a message without a UNIQ_KEY. It has the properties `own`."""
    body = encode_batch([(7, key.encode() or b"x", encode_properties({"UNIQ_KEY": key} if key else own)) for key in keys])
    return one("batch", {"common": "c"}, topic, body, code=320, batch=True)


async def ask(client: Client, *requests: Request, mark: str | None = None) -> list[Command]:
    """Send them in one write, as Java. Returns the answers in the order of the requests. Raises `ConnectionLost`."""
    send, receive = trio.open_memory_channel[Any](len(requests))
    for request in requests:
        client.conn.request_then(*request, send.send_nowait, "JAVA", mark)
    answers = [await receive.receive() for _ in requests]
    for answer in answers:
        if isinstance(answer, Exception):
            raise answer
    return sorted(answers, key=lambda answer: answer.opaque)


def offsets(answers: list[Command]) -> list[int | str]:
    """The queue offset of each SEND_OK."""
    return [f"code {answer.code}: {answer.remark}" if answer.code else int(answer.ext["queueOffset"]) for answer in answers]
