"""A power cut loses filtered-out messages, and matching ones reuse their offsets. A client with local offsets must get them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

import trmq
from simulated.client.lab import ClusterRig, own, take
from trmq.sim.world import World


@asynccontextmanager
async def one_stored(tag: str = "Aa") -> AsyncIterator[tuple[ClusterRig, trmq.Producer]]:
    """Store one durable message. Later messages are flushed late."""
    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        await lab.start_names()
        await lab.start_broker(flush_interval_commit_log=20_000)
        async with lab.connect("other") as other, other.producer() as producer:
            await other.admin.create_topic("T", queues=1)
            await producer.send("T", "old", tag=tag)
            yield lab, producer
        nursery.cancel_scope.cancel()


async def lose_and_store_more(lab: ClusterRig, producer: trmq.Producer) -> None:
    lab.world.host("broker-a").crash("power")
    lab.world.net.clog("client")
    await trio.sleep(1)
    await lab.start_broker()
    await trio.sleep(15)
    assert (await producer.send_batch("T", ["unwanted"] * 3)).offset == 1
    await producer.send_batch("T", [producer.prepare("T", "new", tag="Aa") for _ in range(25)])
    lab.world.net.heal()
    await trio.sleep(20)


async def test_every_reader_gets_them_once(autojump_clock: trio.testing.MockClock) -> None:
    async with one_stored() as (lab, producer), lab.connect() as mq, mq.reader("T", filter="Aa") as one, mq.reader("T", filter="Aa") as two:
        await trio.sleep(30)
        await producer.send_batch("T", ["unwanted"] * 20)
        assert len(await one.getmany()) == len(await two.getmany()) == 1
        await lose_and_store_more(lab, producer)
        for reader in one, two:
            assert [len(await reader.getmany(timeout=5)) for _ in range(2)] == [25, 0]


@pytest.mark.parametrize("tag", ["none", "BB"], ids=["another hash", "the same hash"])
async def test_a_reader_that_wants_none_of_them_comes_to_the_end(tag: str, autojump_clock: trio.testing.MockClock) -> None:
    async with one_stored() as (lab, producer), lab.connect() as mq, mq.reader("T", filter=tag) as reader:
        await reader.getmany()
        await trio.sleep(30)
        await producer.send_batch("T", ["unwanted"] * 20)
        await reader.getmany()
        await lose_and_store_more(lab, producer)
        with trio.fail_after(60):
            assert await reader.getmany(timeout=40) == await reader.getmany() == []
        assert reader.position(reader.queues()[0]) == 29


@pytest.mark.slow
@pytest.mark.parametrize("has_read", [True, False])
async def test_a_broadcasting_member_gets_them(has_read: bool, autojump_clock: trio.testing.MockClock) -> None:
    async with one_stored("Aa" if has_read else "unwanted") as (lab, producer), lab.connect() as mq:
        member = mq.consumer("T", group="g", filter="Aa", from_where="first", broadcasting=True)
        async with member as consumer:
            if has_read:
                await take(consumer, 1)
            await trio.sleep(29.9)  # its held pull is about to end
            await producer.send_batch("T", ["unwanted"] * 20)
            while consumer.assignment.caches[own(consumer, "T")[0]].pull_offset < 21:
                await trio.sleep(0.01)
            await lose_and_store_more(lab, producer)
            assert [message.offset for message in await take(consumer, 25)] == list(range(4, 29))
