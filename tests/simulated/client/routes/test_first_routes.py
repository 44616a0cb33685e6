"""A consumer that starts before its cluster waits for it. Permanent errors are raised at once."""

from __future__ import annotations

import logging

import pytest
import trio
import trio.testing

import trmq
from simulated.client.lab import NAMES, ClusterRig, running, take
from trmq.sim.world import World

Clock = trio.testing.MockClock


@pytest.mark.slow
async def test_a_service_may_start_before_its_broker(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    async with trio.open_nursery() as nursery:
        lab, got = ClusterRig(World(1), nursery), trio.Event()

        async def handle(message: trmq.Delivery) -> None:
            got.set()

        async def service() -> None:
            async with lab.connect() as mq:
                await mq.serve("T", handle, group="g", from_where="first")

        nursery.start_soon(service)
        await trio.sleep(100)
        await lab.start_names()
        await trio.sleep(100)
        (told,) = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        assert f"the consumer of group g waits for its cluster: no name server answers ({NAMES}:9876)" in told
        await lab.start_broker()
        async with lab.connect("producer") as mq, mq.producer(group="p") as producer:
            await producer.send("T", "x")
        with trio.fail_after(60):
            await got.wait()
        nursery.cancel_scope.cancel()


async def test_a_topic_that_no_broker_makes_is_told_at_once(autojump_clock: Clock) -> None:
    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        await lab.start_names()
        await lab.start_broker(auto_create_topic_enable=False)
        async with lab.connect() as mq:
            with trio.fail_after(1), pytest.raises(trmq.RouteNotFound):
                async with mq.consumer("T", group="g"):
                    pass
        nursery.cancel_scope.cancel()


async def test_readers_have_places_of_their_own(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await producer.send("T", "x")
        async with mq.reader("T") as reader:
            await reader.getmany()
            for question in (reader.commit, reader.seek_to_committed):
                with pytest.raises(trmq.ConfigError, match="group="):
                    await question()
        for name in ("one", "two"):
            async with mq.reader("T", group=name) as reader:
                await reader.seek_to_committed()
                assert len(await reader.getmany()) == 1
                await reader.commit()
        async with mq.consumer("T", group="one") as consumer:
            await producer.send("T", "y")
            assert [message.body for message in await take(consumer, 1)] == [b"y"]


async def test_a_broker_with_an_address_of_another_network_is_told(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    """A broker in a container can register such an address. An earlier broker has a good address."""
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await producer.send("T", "x")
        lab.crash()
        await trio.sleep(10)
        await lab.start_broker("b", broker_ip1="172.17.0.2")
        with pytest.raises(trmq.SendFailed, match=r"cannot reach 172\.17\.0\.2"):
            await producer.send("Other", "x")
        told = [record.getMessage() for record in caplog.records if "does not answer" in record.getMessage()]
        assert ["brokerIP1" in text for text in told] == [False, True]
