"""Helpers for the tests of administration requests."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import Client
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import UpdateConsumerOffset

Code = RequestCode


async def get(client: Client, code: RequestCode, kind: type[Any], **fields: Any) -> Any:
    answer = await client.ask(code, {name: str(value) for name, value in fields.items()})
    assert answer.code == 0, answer.remark
    return decode_body(answer.body, kind)


async def refused(client: Client, code: RequestCode, body: bytes = b"", **fields: Any) -> tuple[int, str]:
    answer = await client.ask(code, {name: str(value) for name, value in fields.items()}, body)
    assert answer.code != 0
    return answer.code, answer.remark or ""


async def consumed(client: Any, count: int) -> None:
    """Send messages to queue 0 of topic T and one to queue 1. Group g consumes those of queue 0."""
    for number in range(count):
        assert (await client.send("T", b"old %d" % number)).code == 0
    assert (await client.send("T", b"old", queue_id=1)).code == 0
    await client.pull("T")
    assert (await client.ask(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, count))).code == 0


async def delete(client: Any) -> None:
    assert (await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 0
