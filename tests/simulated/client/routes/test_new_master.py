"""A consumer has fetched more than the new master has, and has finished less."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from simulated.client.lab import pair, take


@pytest.mark.slow
@pytest.mark.parametrize("how", ["together", "orderly", "broadcasting"])
async def test_what_was_not_finished_before_the_logs_part_is_not_passed_over(how: str, autojump_clock: trio.testing.MockClock) -> None:
    async with pair() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        await producer.send_batch("T", [f"{number}" for number in range(10)])
        await trio.sleep(5)
        lab.crash("a1")
        await producer.send_batch("T", ["lost"] * 10)
        orderly, alone = how == "orderly", how == "broadcasting"
        async with mq.consumer("T", group="g", from_where="first", prefetch_messages=10, orderly=orderly, broadcasting=alone) as consumer:
            await take(consumer, 3)
            lab.crash("a")
            await lab.start_broker("a1", broker_name="a", broker_role="ASYNC_MASTER")
            await trio.sleep(15)
        await producer.send_batch("T", ["new"] * 7)
        async with mq.consumer("T", group="g", from_where="first", orderly=orderly, broadcasting=alone) as consumer:
            assert [message.body for message in await take(consumer, 7)] == [b"%d" % number for number in range(3, 10)]


async def test_a_reader_does_not_commit_a_position_in_the_former_masters_log(autojump_clock: trio.testing.MockClock) -> None:
    async with pair() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        await producer.send_batch("T", ["old"] * 10)
        await trio.sleep(5)
        lab.crash("a1")
        await producer.send_batch("T", ["lost"] * 10)
        async with mq.reader("T", group="g") as reader:
            (queue,) = reader.queues()
            assert len(await reader.getmany()) == 20
            lab.crash("a")
            await lab.start_broker("a1", broker_name="a", broker_role="ASYNC_MASTER")
            await trio.sleep(15)
            await producer.send_batch("T", ["new"] * 25)
            await reader.commit()
            assert await reader.committed(queue) == 10
            assert len(await reader.getmany()) == 25
            await reader.commit()
            assert await reader.committed(queue) == 35
