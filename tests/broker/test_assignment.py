"""The broker assigns queues to clients that do not rebalance by themselves."""

from __future__ import annotations

import json
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from broker.harness import Client, running
from trmq.config import NamesrvConfig
from trmq.route import NameServer
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode


async def assigned(client: Client, topic: str = "T", group: str = "g", **more: Any) -> list[int] | None:
    body = {"topic": topic, "consumerGroup": group, "clientId": client.name, "strategyName": "AVG", "messageModel": "CLUSTERING"} | more
    answer = await client.ask(RequestCode.QUERY_ASSIGNMENT, None, json.dumps(body).encode())
    assert answer.code == 0
    found = json.loads(answer.body).get("messageQueueAssignments")
    return None if found is None else [one["messageQueue"]["queueId"] for one in found]


async def test_members_share_the_queues_as_the_broker_says(autojump_clock: MockClock) -> None:
    world = World(5)
    async with running(world, namesrv_addr="names:9876") as lab:
        lab._nursery.start_soon(NameServer(world.host("names"), NamesrvConfig(bind_address="0.0.0.0")).run)
        one, two = await lab.client("one"), await lab.client("two")
        assert (await one.send()).code == 0
        await trio.sleep(10)
        assert await assigned(one) is None, "no member of the group: keep what you have"
        await one.heartbeat()
        assert await assigned(one) == [0, 1, 2, 3]
        await two.heartbeat()
        assert (await assigned(one), await assigned(two)) == ([0, 1], [2, 3])
        assert (await assigned(one, strategyName="AVG_BY_CIRCLE")) == [0, 2]
        assert await assigned(one, messageModel="BROADCASTING") == [0, 1, 2, 3]
        assert await assigned(one, strategyName="other") is None
        assert await assigned(one, topic="unknown") is None
        assert await assigned(await lab.client("three")) == [], "not a member: give up all"


@pytest.mark.parametrize(
    ("topic", "mode", "code"),
    [("T", "PULL", 0), ("%RETRY%g", "PULL", ResponseCode.NO_PERMISSION), ("T", "POP", 3), ("ZZ", "PULL", ResponseCode.TOPIC_NOT_EXIST)],
)
async def test_a_group_can_only_pull(autojump_clock: MockClock, topic: str, mode: str, code: int) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send()
        body = json.dumps({"topic": topic, "consumerGroup": "g", "mode": mode, "popShareQueueNum": 0}).encode()
        assert (await client.ask(RequestCode.SET_MESSAGE_REQUEST_MODE, None, body)).code == code
        assert (await client.ask(RequestCode.GET_ALL_MESSAGE_REQUEST_MODE)).body == b'{"messageRequestModeMap":{}}'
