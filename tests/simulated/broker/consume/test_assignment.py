"""The broker assigns queues to clients that do not rebalance by themselves."""

from __future__ import annotations

import json
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, running
from simulated.broker.pair import pair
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
    [("T", "POP", 0), ("%RETRY%g", "PULL", ResponseCode.NO_PERMISSION), ("T", "PUSH", 29), ("ZZ", "PULL", ResponseCode.TOPIC_NOT_EXIST)],
)
async def test_a_valid_mode_is_kept_over_a_restart(autojump_clock: MockClock, topic: str, mode: str, code: int) -> None:
    world = World(5)
    async with running(world) as lab:
        client = await lab.client()
        await client.send()
        body = json.dumps({"topic": topic, "consumerGroup": "g", "mode": mode, "popShareQueueNum": 0}).encode()
        assert (await client.ask(RequestCode.SET_MESSAGE_REQUEST_MODE, None, body)).code == code
        world.host("broker").crash("power")
    async with running(world) as lab:
        modes = json.loads((await (await lab.client()).ask(RequestCode.GET_ALL_MESSAGE_REQUEST_MODE)).body)
        assert modes == {"messageRequestModeMap": {} if code else {"T": {"g": json.loads(body)}}}


async def set_mode(client: Client, shared: int) -> None:
    body = json.dumps({"topic": "T", "consumerGroup": "g", "mode": "POP", "popShareQueueNum": shared}).encode()
    assert (await client.ask(RequestCode.SET_MESSAGE_REQUEST_MODE, None, body)).code == 0


async def test_popping_members_share_queues_and_the_slave_knows_the_mode(autojump_clock: MockClock) -> None:
    async with pair() as group:
        members = [await group.client(name=f"m{number}") for number in range(5)]
        await members[0].send()
        await trio.sleep(10)
        for member in members[:4]:
            await member.heartbeat()
        await set_mode(members[0], 0)
        assert await assigned(members[1]) == [-1]
        await set_mode(members[0], 1)
        assert [await assigned(member) for member in members] == [[0, 1], [1, 2], [2, 3], [3, 0], []]
        await members[4].heartbeat()
        assert [await assigned(member) for member in members] == [[0], [1], [2], [3], [0]]
        await trio.sleep(1)
        assert group.lab.brokers["a1"].modes.table == group.lab.brokers["a"].modes.table
