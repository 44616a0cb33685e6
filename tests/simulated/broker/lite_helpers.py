"""Helpers for the tests of lite topics: requests on a bare connection. The parent topic is T, and the group is g."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from simulated.broker.harness import Client
from trmq.common.record import decode_records
from trmq.message import LITE_OFFSET, LITE_TOPIC
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.pop import ORDERLY, Handle


class Got(NamedTuple):
    name: str
    offset: int
    body: str
    times: int
    pop_ms: int


async def create_topic(client: Client, more: str = "") -> Command:
    shape = {"readQueueNums": "4", "writeQueueNums": "4", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false"}
    fields = {"topic": "T", "defaultTopic": "TBW102", "attributes": f"+message.type=LITE,{more}", **shape}
    return await client.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, fields)


async def create_group(client: Client, group: str = "g", **attributes: str) -> None:
    """`model="Exclusive"` sets lite.sub.model."""
    own = {"+lite.bind.topic": "T"} | {f"+lite.sub.{name.replace('_', '.')}": value for name, value in attributes.items()}
    body = json.dumps({"groupName": group, "attributes": own}).encode()
    assert (await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, body)).code == 0


async def prepared(client: Client, more: str = "", **attributes: str) -> Client:
    assert (await create_topic(client, more)).code == 0
    await create_group(client, **attributes)
    return client


async def send(client: Client, *bodies: str, **header: Any) -> None:
    """The lite topic of "a1" is "a"."""
    for body in bodies:
        answer = await client.send("T", body.encode(), {LITE_TOPIC: body[:-1]}, **header)
        assert answer.code == 0, answer.remark


async def control(client: Client, *names: str, action: str = "COMPLETE_ADD", **more: Any) -> int:
    entry = {"action": action, "clientId": client.name, "group": "g", "topic": "T", "liteTopicSet": names} | more
    return (await client.ask(RequestCode.LITE_SUBSCRIPTION_CTL, None, json.dumps({"subscriptionSet": [entry]}).encode())).code


async def ask(client: Client, code: int = RequestCode.POP_LITE_MESSAGE, **fields: Any) -> Command:
    usual = {"clientId": client.name, "consumerGroup": "g", "topic": "T", "maxMsgNum": 32, "invisibleTime": 10_000, "pollTime": 0}
    return await client.ask(code, {name: str(value) for name, value in (usual | fields).items()})


async def pop(client: Client, **fields: Any) -> list[Got]:
    answer = await ask(client, **fields)
    if answer.code == ResponseCode.POLLING_TIMEOUT:
        return []
    assert answer.code == 0, answer.remark
    found = zip(decode_records(answer.body), answer.ext["orderCountInfo"].split(";"), strict=True)
    pop_ms = int(answer.ext["popTime"])
    return [Got(one.properties[LITE_TOPIC], int(one.properties[LITE_OFFSET]), one.body.decode(), int(n), pop_ms) for one, n in found]


async def ack(client: Client, got: Got, code: int = RequestCode.ACK_MESSAGE, **fields: Any) -> int:
    handle = Handle(0, got.pop_ms, 10_000, ORDERLY, "0", "b", 0, got.offset)
    return (await ask(client, code, queueId=0, offset=got.offset, extraInfo=handle, liteTopic=got.name, **fields)).code


async def drain(client: Client, count_max: int = 1 << 30, **fields: Any) -> list[str]:
    """Pop and acknowledge. Returns the bodies."""
    seen: list[str] = []
    while len(seen) < count_max and (popped := await pop(client, maxMsgNum=min(32, count_max - len(seen)), **fields)):
        for got in popped:
            assert await ack(client, got, **fields) == 0
            seen.append(got.body)
    return seen
