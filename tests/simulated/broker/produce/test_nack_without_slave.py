"""A consumer commits past a failed message once a broker has taken it back. So that needs the copies that the role promises."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.delayed import give_back
from simulated.broker.pair import pair
from simulated.client.lab import take
from trmq.common.record import decode_records
from trmq.wire.codes import ResponseCode
from trmq.wire.names import INNER_PRODUCER_GROUP


@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [({}, True), ({"slaves": 0}, False), ({"broker_role": "ASYNC_MASTER"}, False), ({"enable_auto_in_sync_replicas": True}, False)],
)
async def test_only_a_sync_master_that_has_lost_its_slave_refuses_a_nack_and_javas_own_copy(autojump_clock, keys, is_refused):
    async with pair(**keys) as two:
        client = await two.client()
        await client.send("T")
        await client.heartbeat()
        [message] = decode_records((await client.pull()).body)
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(30)
        end = two.lab.brokers["a"].store.max_phy

        answers = [await give_back(client, message), await client.send("%RETRY%g", b"copy", producer_group=INNER_PRODUCER_GROUP)]
        assert [answer.code == ResponseCode.SERVICE_NOT_AVAILABLE for answer in answers] == [is_refused] * 2
        assert (two.lab.brokers["a"].store.queue("%RETRY%g", 0) is None and two.lab.brokers["a"].store.max_phy == end) == is_refused


async def test_a_message_that_failed_while_the_slave_was_down_outlasts_its_promotion(autojump_clock):
    async with pair() as two, two.lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1, broker=two.lab.address("a"))
        await (await two.client()).send("T", b"failed")
        async with mq.consumer("T", group="g") as consumer:
            message = await anext(consumer)
            two.lab.crash("a1")
            await trio.sleep(30)
            await message.nack()
            await trio.sleep(1)
            two.lab.crash("a")
            await (await two.slave()).change_role("ASYNC_MASTER")
            assert [again.body for again in await take(consumer, 1)] == [b"failed"]


async def nack_code(two, name: str) -> int:
    client = await two.client(name)
    await client.heartbeat()
    [message] = decode_records((await client.pull()).body)
    return (await give_back(client, message)).code


async def test_a_promoted_slave_accepts_nacks_until_it_has_lost_a_slave_of_its_own(autojump_clock):
    async with pair() as two:
        await (await two.client()).send("T")
        two.lab.crash("a")
        await two.lab.brokers["a1"].change_role("SYNC_MASTER")
        two.lab.crash("a1")
        await two.slave()  # it keeps its new role
        assert await nack_code(two, "a1") == ResponseCode.SUCCESS
        await two.slave(2)
        await trio.sleep(5)
        two.lab.crash("a2")
        await trio.sleep(30)
        assert await nack_code(two, "a1") == ResponseCode.SERVICE_NOT_AVAILABLE


@pytest.mark.parametrize(("slave_is_gone", "code"), [(True, ResponseCode.SUCCESS), (False, ResponseCode.SERVICE_NOT_AVAILABLE)])
async def test_a_promotion_of_the_master_itself_lets_it_go_on_without_a_slave_that_is_gone(autojump_clock, slave_is_gone, code):
    async with pair() as two, two.lab.connect() as mq:
        await (await two.client()).send("T")
        if not slave_is_gone:
            await mq.admin.change_role(two.lab.address("a"), "SYNC_MASTER")
        two.lab.crash("a1")
        await trio.sleep(30)
        if slave_is_gone:
            await mq.admin.change_role(two.lab.address("a"), "SYNC_MASTER")
        assert await nack_code(two, "a") == code
