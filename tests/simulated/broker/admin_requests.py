"""Helpers for the tests of administration requests."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import Client
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode

Code = RequestCode


async def get(client: Client, code: RequestCode, kind: type[Any], **fields: Any) -> Any:
    answer = await client.ask(code, {name: str(value) for name, value in fields.items()})
    assert answer.code == 0, answer.remark
    return decode_body(answer.body, kind)


async def refused(client: Client, code: RequestCode, body: bytes = b"", **fields: Any) -> tuple[int, str]:
    answer = await client.ask(code, {name: str(value) for name, value in fields.items()}, body)
    assert answer.code != 0
    return answer.code, answer.remark or ""
