"""Requests that change the tables of a group, and a view of those tables."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import Client
from simulated.failover.group import OK, Group
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers.admin import CloneGroupOffset, CreateTopic, UpdateGroupForbidden
from trmq.wire.headers.pull import ResetConsumerClientOffset, UpdateConsumerOffset


async def done(client: Client, code: Code, fields: Any = None, body: bytes = b"") -> None:
    answer = await client.ask(code, fields, body)
    assert answer.code == OK, answer.remark


async def commit(client: Client, offset: int, name: str = "g", topic: str = "T") -> int:
    return (await client.ask(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset(name, topic, 0, offset))).code


def tables(made: Group, name: str) -> list[object]:
    broker = made[name]
    offsets, forbidden = broker.offsets, {key: bits for key, bits in broker.groups.forbidden.items() if bits}
    modes = broker.modes.table
    return [broker.topics.table, broker.groups.table, forbidden, offsets.table, offsets.resets, offsets.began, broker.deleted.table, modes]


async def change_everything(client: Client) -> None:
    assert (await client.send("made-by-a-send", default_topic_queue_nums=2)).code == OK
    await client.heartbeat("h")
    await done(client, Code.UPDATE_AND_CREATE_TOPIC, CreateTopic("U", "TBW102", 3, 2, 4, "SINGLE_TAG", True))
    await done(client, Code.UPDATE_AND_GET_GROUP_FORBIDDEN, UpdateGroupForbidden("g", "U", False))
    await done(client, Code.SET_MESSAGE_REQUEST_MODE, None, b'{"topic":"U","consumerGroup":"g","mode":"POP"}')
    assert await commit(client, 2) == OK
    await done(client, Code.CLONE_GROUP_OFFSET, CloneGroupOffset("g", "clone", "T", True))
    await done(client, Code.INVOKE_BROKER_TO_RESET_OFFSET, ResetConsumerClientOffset("T", "h", 0, True, 0, 1))
