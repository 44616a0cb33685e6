"""Requests that set a topic's retention, purge it, and show what is left."""

from __future__ import annotations

from typing import Any

from simulated.broker.disk.filling import SMALL
from simulated.broker.harness import Client, bodies
from trmq.wire.codes import RequestCode as Code
from trmq.wire.command import Command
from trmq.wire.headers.admin import CreateTopic

EXPIRING: dict[str, Any] = SMALL | {"file_reserved_time": 0, "delete_when": ";".join(f"{hour:02d}" for hour in range(24))}
"""A file goes in the first round after it is full."""


async def define(client: Client, attributes: str | None = None, topic: str = "T", queues: int = 2) -> Command:
    return await client.ask(
        Code.UPDATE_AND_CREATE_TOPIC, CreateTopic(topic, "TBW102", queues, queues, 6, "SINGLE_TAG", False, attributes=attributes)
    )


async def purge(client: Client, topic: str = "T") -> int:
    answer = await client.ask(Code.TRMQ_PURGE_TOPIC, {"topic": topic})
    assert answer.code == 0, answer.remark
    return int(answer.ext["messages"])


async def visible(client: Client, topic: str = "T", queue_id: int = 0) -> list[bytes]:
    first = int((await client.ask(Code.GET_MIN_OFFSET, {"topic": topic, "queueId": str(queue_id)})).ext["offset"])
    if first:
        assert not (await client.pull(topic, first - 1, queue_id=queue_id)).body
    return bodies(await client.pull(topic, first, queue_id=queue_id))
