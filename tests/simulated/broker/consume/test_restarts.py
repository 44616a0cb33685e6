"""What a broker without slaves keeps for a consumer that has committed nothing: its locks, and its start."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.disk.retaining import purge, visible
from simulated.broker.harness import Client, running
from trmq.sim.world import World
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import LockBatchRequestBody, LockBatchResponseBody, WireQueue
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import QueryConsumerOffset


async def lock(client: Client, code: int = RequestCode.LOCK_BATCH_MQ) -> bool:
    body = encode_body(LockBatchRequestBody(consumer_group="g", client_id=client.name, mq_set=[WireQueue("b", 0, "T")]))
    answer = await client.ask(code, None, body)
    return bool(answer.body and decode_body(answer.body, LockBatchResponseBody).lock_ok_mq_set)


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_lock_outlasts_a_kill_unless_it_was_released(autojump_clock, is_released):
    async with running(world := World(1)) as lab:
        holder = await lab.client("holder")
        assert await lock(holder)
        if is_released:
            await lock(holder, RequestCode.UNLOCK_BATCH_MQ)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        other = await lab.client("other")
        assert await lock(other) == is_released
        await trio.sleep(61)
        assert await lock(other)


@pytest.mark.parametrize(("times", "letters"), [(2, []), (3, [b"given up"])])
async def test_an_orderly_consumer_gives_a_message_up_before_it_has_renewed_its_lock(autojump_clock, times, letters):
    """Java 4 sends the retry limit itself as the count. A lower count is from a consumer that is not orderly."""
    async with running(world := World(1)) as lab:
        assert await lock(await lab.client("holder"))
    async with running(world) as lab:
        client = await lab.client("holder")
        await client.heartbeat()
        assert (await client.send("%RETRY%g", b"given up", reconsume_times=times, max_reconsume_times=3)).code == 0
        assert (await visible(client, "%DLQ%g") if "%DLQ%g" in lab.broker.topics else []) == letters


async def test_a_pull_consumer_returns_to_the_start_that_it_has_chosen(autojump_clock):
    query = QueryConsumerOffset("g", "T", 0)
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        await client.heartbeat("first")
        await purge(client)  # so the queue is not young
        await client.send("T")
        await trio.sleep(1)
        await client.heartbeat(kind="CONSUME_ACTIVELY")
        assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, query)).code == ResponseCode.QUERY_NOT_FOUND

        await client.pull("T", 2)
        await client.send("T", b"fetched, but not committed")
        await client.pull("T", 3)
        assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, query)).ext["offset"] == "2"
