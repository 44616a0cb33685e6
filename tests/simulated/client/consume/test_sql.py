"""Consumers and readers with an SQL92 filter."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import pair, running, take

RARE = trmq.Sql("n > 1495 OR n = 3")


async def fill(mq: trmq.Client) -> None:
    await mq.admin.create_topic("T", queues=1)
    async with mq.producer() as producer:
        await producer.send_batch("T", [producer.prepare("T", str(n), properties={"n": str(n)}) for n in range(1500)])


@pytest.mark.parametrize("at_slave", [False, True])
async def test_rare_matches_come_from_master_and_slave(autojump_clock: MockClock, at_slave: bool) -> None:
    async with pair(enable_property_filter=True, slave={"enable_property_filter": True}) as lab, lab.connect() as mq:
        await fill(mq)
        await trio.sleep(15)
        if at_slave:
            lab.crash()
        async with mq.consumer({"T": trmq.Sql("n = 1499")}, group="g", from_where="first") as consumer:
            assert [message.body for message in await take(consumer, 1)] == [b"1499"]
        async with mq.reader("T", filter=trmq.Sql("n > 1497")) as reader:
            assert [message.offset for message in await reader.getmany(timeout=30)] == [1498, 1499]


async def test_a_retry_comes_back_and_the_offset_passes_the_rest(autojump_clock: MockClock) -> None:
    async with pair(enable_property_filter=True, slave={"enable_property_filter": True}) as lab, lab.connect() as mq:
        await fill(mq)
        async with mq.consumer("T", group="g", filter=trmq.Sql("n = 3"), from_where="first") as consumer:
            await (await anext(consumer)).nack()
            assert [(message.body, message.reconsume_times) for message in await take(consumer, 1)] == [(b"3", 1)]
        assert [queue.lag for queue in await mq.admin.progress("g", "T")] == [0]


async def test_a_filter_that_cannot_be_served_is_refused_at_the_start(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        for wanted, complaint in (RARE, "enablePropertyFilter=true"), (trmq.Sql("n > 1)"), "character 6"), ("n > 1", r"trmq\.Sql"):
            with pytest.raises(trmq.ConfigError, match=complaint):
                async with mq.consumer("T", group="g", filter=wanted):
                    pass
            with pytest.raises(trmq.ConfigError, match=complaint):
                async with mq.reader("T", filter=wanted):
                    pass
