"""What one client asks for must not cost the others their broker: its time, its memory, its routes, their groups."""

from __future__ import annotations

import json

import trio
from trio.testing import MockClock

from broker.harness import running
from broker.test_large_requests import name_server, short_steps
from trmq.sim.world import World
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import ROCKETMQ, Command, encode_request


async def test_a_long_topic_does_not_take_the_broker_out_of_all_routes(autojump_clock: MockClock) -> None:
    world = World(1)
    async with name_server(world) as (server, _), running(world, namesrv_addr=f"{world.host('ns').ip}:9876") as lab:
        await lab.broker.registration.answered.wait()
        body = json.dumps({"topic": "x" * 300_000, "consumerGroup": "g", "clientId": "c"}).encode()
        answer = await (await lab.client()).ask(RequestCode.QUERY_ASSIGNMENT, None, body)
        assert server.registry.topics
        assert answer.code == ResponseCode.INVALID_PARAMETER


async def test_a_long_question_does_not_end_the_connections_of_a_group(autojump_clock: MockClock) -> None:
    async with running() as lab:
        member, asker = await lab.client("member"), await lab.client()
        await member.heartbeat("g")
        fields = {"group": "g", "topic": "\x03" * 200_000}  # six times as long in JSON
        asker.conn.post(encode_request(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, 1, fields, serialize=ROCKETMQ))
        await trio.sleep(1)
        assert not member.conn.closed


async def test_a_batch_with_long_properties_is_prepared_in_steps(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        with short_steps():
            assert (await client.send(body=encode_batch([(0, b"x", b"a\x01b\x02" * 2_000)] * 50), batch=True)).code == 0
        assert lab.broker.stats.topic_puts["T"] == 50


def giving_back(sent: Command) -> dict[str, str]:
    return {"offset": str(int(sent.ext["msgId"][16:], 16)), "group": "g", "delayLevel": "9", "unitMode": "false"}


async def test_large_messages_are_given_back_one_in_a_step(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        fields = giving_back(await client.send(properties=dict.fromkeys(map(str, range(2_000)), "a")))
        with short_steps():
            for _ in range(11):
                client.conn.oneway(RequestCode.CONSUMER_SEND_MSG_BACK, fields)
            assert (await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields)).code == 0
        assert lab.broker.delay.statistics().behind == 12
