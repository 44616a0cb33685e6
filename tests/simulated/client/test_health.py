"""`Client.health` and `Client.stop`."""

from __future__ import annotations

from functools import partial

import pytest
import trio
from trio.testing import MockClock

import trmq
from trmq.client.fetch.stall_warnings import HANGING

from .lab import pair, running


async def test_health_tells_faults_that_the_client_works_around_from_those_that_stop_it(autojump_clock: MockClock) -> None:
    async with pair("b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g"):
            await trio.sleep(35)
            assert await mq.health() == trmq.Health(True)
            for name in ("names", "broker-a1", "broker-b"):
                lab.world.host(name).pause()
            began = trio.current_time()
            health = await mq.health(timeout=0.5)
            assert trio.current_time() - began == pytest.approx(0.5)
            assert health
            assert health.warnings == (
                "no name server answers (10.0.0.1:9876)",
                f"a slave of broker a ({lab.address('a1')}) does not answer",
                f"the master of broker b ({lab.address('b')}) does not answer",
            )
            lab.crash("a")
            health = await mq.health()
            assert not health
            assert health.problems == ("no master of topic T answers",)
            for name in ("names", "broker-a1", "broker-b"):
                lab.world.host(name).resume()
            await trio.sleep(5)
            assert await mq.health()
    with pytest.raises(trmq.ConnectionLost, match="closed"):
        await mq.health()


async def test_a_client_without_a_cluster_is_not_ready_and_can_be_stopped(autojump_clock: MockClock) -> None:
    async def handle(message: trmq.Delivery) -> None: ...

    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        await trio.sleep(1)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(mq.serve, "T", handle, group="g"))
                await trio.sleep(1)
                waits = "the consumer of group g waits for its cluster"
                assert (await mq.health()).problems == ("no broker is registered at the name server", waits)
                lab.world.host("names").crash()
                assert (await mq.health()).problems == ("no name server answers (10.0.0.1:9876)", waits)
                mq.stop()
            assert (await mq.health()).problems == ("this client is stopping",)
            async with mq.consumer("T", group="later") as consumer:
                await consumer.assigned()
                assert [message async for message in consumer] == []
                assert await consumer.receive(60) is None


async def test_a_stuck_consumer_is_a_problem_until_it_moves_and_a_paused_one_is_not(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"x")
        async with mq.consumer("T", group="g", prefetch_messages=1) as consumer:
            message = await anext(consumer)
            for _ in range(3):
                await trio.sleep(13)
                (problem,) = (await mq.health()).problems
                assert "is not acknowledged" in problem
            await message.ack()
            consumer.pause(message.queue)
            await trio.sleep(10)
            assert await mq.health() == trmq.Health(True, (), ("group g has 1 paused queues here",))


async def test_stop_lets_handlers_finish_and_send_cancels_slow_ones_and_commits(autojump_clock: MockClock) -> None:
    begun: list[int] = []

    async def handle(message: trmq.Delivery) -> None:
        begun.append(message.offset)
        await trio.sleep(1000 if message.offset == 1 else 3)
        await producer.enqueue("out", message.body)

    async with running() as lab, lab.connect(drain_timeout=4) as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.producer(linger=1000) as producer, trio.open_nursery() as nursery:
            await producer.send_batch("T", [b"0", b"1", b"2"])
            nursery.start_soon(partial(mq.serve, "T", handle, group="g", concurrency=2))
            await trio.sleep(1)
            mq.stop()
            began = trio.current_time()
        assert 4 <= trio.current_time() - began < 4.5
        assert (sorted(begun), mq.stopping) == ([0, 1], True)
        assert [each.lag for each in await mq.admin.progress("g") if each.queue.topic == "T"] == [2]
        async with mq.reader("out") as reader:
            assert [message.body for message in await reader.getmany()] == [b"0"]


async def test_a_consumer_that_warms_up_is_not_stuck(autojump_clock: MockClock) -> None:
    await trio.sleep(HANGING)  # the clock does not begin with the consumer
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"x")
        async with mq.consumer("T", group="g", from_where="first"):
            await trio.sleep(8)
            assert (await mq.health()).problems == ()
