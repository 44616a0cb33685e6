"""A topic or a broker that has just become read-only takes the sends of producers that do not know it yet."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import running
from simulated.broker.pair import members, pair, switch
from trmq.broker.tables.old_routes import OLD_ROUTE_MS
from trmq.message import PAUSED, SENDS_STATE
from trmq.wire.codes import RequestCode, ResponseCode

REFUSED = ResponseCode.NO_PERMISSION


async def set_topic(client, **fields):
    shape = {"topic": "T", "defaultTopic": "TBW102", "readQueueNums": "4", "writeQueueNums": "4", "topicFilterType": "SINGLE_TAG"}
    assert (await client.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, shape | {"perm": "6", "order": "false"} | fields)).code == 0


async def configure(client, setting):
    assert (await client.ask(RequestCode.UPDATE_BROKER_CONFIG, None, setting.encode())).code == 0


async def close_topic(client):
    await set_topic(client, perm="4")


async def close_broker(client):
    await configure(client, "brokerPermission=4")


@pytest.mark.parametrize("close", [close_topic, close_broker])
async def test_sends_are_taken_for_two_route_polls_from_the_first_change(autojump_clock, close):
    async with running() as lab:
        client = await lab.client()
        await set_topic(client)
        await close(client)
        await trio.sleep(OLD_ROUTE_MS / 1000 - 1)
        await close(client)
        assert (await client.send("T")).code == 0
        await trio.sleep(2)
        assert (await client.send("T")).code == REFUSED


@pytest.mark.parametrize("close", [close_topic, close_broker])
async def test_the_next_master_takes_them_too(autojump_clock, close):
    async with pair(broker_role="ASYNC_MASTER") as made:
        client = await made.client()
        await set_topic(client)
        await trio.sleep(5)
        await close(client)
        await switch(*members(made), role="ASYNC_MASTER")
        client = await made.client("a1")
        assert (await client.send("T")).code == 0
        await trio.sleep(OLD_ROUTE_MS / 1000)
        assert (await client.send("T")).code == REFUSED


async def test_a_topic_that_was_never_writable_is_in_no_route(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await close_topic(client)
        assert (await client.send("T")).code == REFUSED


async def test_a_pause_begins_at_once(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await set_topic(client)
        await close_topic(client)
        await set_topic(client, perm="4", attributes=f"+{SENDS_STATE}={PAUSED}")
        assert (await client.send("T")).code == REFUSED


@pytest.mark.parametrize("order", [1, -1])
async def test_a_drained_group_refuses_at_once(autojump_clock, order):
    async with running() as lab:
        client = await lab.client()
        await set_topic(client)
        for setting in ("announceWritable=false", "brokerPermission=4")[::order]:
            await configure(client, setting)
        assert (await client.send("T")).code == REFUSED


async def test_a_read_only_broker_refuses_ordered_and_unknown_topics_at_once(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await set_topic(client, order="true")
        await close_broker(client)
        assert [(await client.send(topic)).code for topic in ("T", "new")] == [REFUSED, REFUSED]
