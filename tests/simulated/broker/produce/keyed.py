"""Sends with a UNIQ_KEY, for the broker's window."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import Client
from trmq.wire.batch import encode_batch
from trmq.wire.command import Command

ON: dict[str, Any] = {"duplicate_window_keys": 100}


def place(answer: Command) -> tuple[object, ...]:
    return answer.code, answer.ext["queueId"], answer.ext["queueOffset"], answer.ext["msgId"]


async def put(client: Client, key: str, body: bytes = b"x", topic: str = "T", queue_id: int = 0, **properties: str) -> tuple[object, ...]:
    return place(await client.send(topic, body, {"UNIQ_KEY": key, **properties}, queue_id=queue_id))


async def put_batch(client: Client, *keys: str, queue_id: int = 0) -> tuple[object, ...]:
    body = encode_batch([(7, b"x", f"UNIQ_KEY\x01{key}\x02".encode()) for key in keys])
    return place(await client.send("T", body, {"UNIQ_KEY": "of the batch"}, code=320, batch=True, queue_id=queue_id))
