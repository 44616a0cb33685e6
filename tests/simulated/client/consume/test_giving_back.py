"""A failed message is finished only when its retry copy is safe. No content of the message can prevent that copy."""

from __future__ import annotations

from functools import partial

import attrs
import pytest
import trio
import trio.testing

from simulated.client.consume.records import store
from simulated.client.lab import pair, running, take
from trmq.message import COMPRESSED


async def test_a_message_of_a_transaction_is_published_again_as_a_plain_one(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        store(lab.brokers["a"], b"bad", {"TRAN_MSG": "true", "colour": "green"})
        await producer.send("T", b"good")
        async with mq.consumer("T", group="g", orderly=True) as consumer:
            await (await anext(consumer)).nack(delay_level=-1)
            assert (await take(consumer, 1))[0].body == b"good"
        await trio.sleep(1)
        async with mq.reader("%DLQ%g") as reader:
            (dead,) = await reader.getmany()
        assert dead.properties.keys() & {"TRAN_MSG", "colour"} == {"colour"}


async def test_a_body_that_cannot_be_unpacked_does_not_hold_its_queue_for_ever(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        store(lab.brokers["a"], b"no zlib", {}, COMPRESSED)
        await producer.send("T", b"good")
        bodies = []
        async with mq.consumer("T", group="g", orderly=True, max_reconsume_times=1) as consumer:
            with trio.move_on_after(20):
                async for message in consumer:
                    async with message:
                        bodies.append(message.body)
        assert bodies == [b"good"]
        assert await mq.admin.dead_letters("g") == 1


@pytest.mark.slow
@pytest.mark.parametrize("orderly", [False, True])
async def test_a_copy_that_the_slave_has_not_confirmed_finishes_no_message(orderly: bool, autojump_clock: trio.testing.MockClock) -> None:
    async with pair(broker_role="SYNC_MASTER", slave_timeout=500) as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g", orderly=orderly) as consumer:
            await trio.sleep(5)
            assert (await producer.send("T", b"safe")).status.name == "SEND_OK"
            message = await anext(consumer)
            lab.world.net.cut("broker-a", "broker-a1")
            await message.nack(delay_level=-1 if orderly else 0)
            await trio.sleep(2)
            lab.crash()
            assert (await take(consumer, 1, within=20))[0].body == b"safe"


@pytest.mark.slow
async def test_copies_that_are_confirmed_too_late_do_not_multiply(autojump_clock: trio.testing.MockClock) -> None:
    async with pair(broker_role="SYNC_MASTER", slave_timeout=500) as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g") as consumer:
            await trio.sleep(5)
            await producer.send("T", b"bad")
            for delay, seconds, offset in (0.4, 100, 0), (0.0, 45, 1):
                lab.world.net.delay = partial(between_brokers, delay)
                with trio.move_on_after(seconds):
                    async for message in consumer:
                        await message.nack()
                assert (await mq.admin.topic_stats("%RETRY%g"))[0].max_offset < 20
                assert (await mq.admin.progress("g", "T"))[0].consumer_offset == offset


def between_brokers(delay: float, source: str, target: str, rng: object) -> float:
    return delay if {source, target} == {"broker-a", "broker-a1"} else 0.0


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_separator_inside_a_value_ends_no_consumer(orderly: bool, autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        message = producer.prepare("T", b"bad")
        await producer.send(attrs.evolve(message, properties=message.properties + "row\x01a\x01b\x02"))  # as another client may
        async with mq.consumer("T", group="g", orderly=orderly, max_reconsume_times=1) as consumer:
            with trio.fail_after(60):
                for _ in range(2):
                    await (await anext(consumer)).nack()
        await trio.sleep(1)
        async with mq.reader("%DLQ%g") as reader:
            assert [dead.properties["row"] for dead in await reader.getmany()] == ["a\x01b"]


async def test_dead_letters_of_an_orderly_consumer_do_not_multiply(autojump_clock: trio.testing.MockClock) -> None:
    async with pair(broker_role="SYNC_MASTER", slave_timeout=500) as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g", orderly=True) as consumer:
            await trio.sleep(5)
            await producer.send("T", b"bad")
            for delay, most, offset in (0.4, 2, 0), (0.0, 3, 1):
                lab.world.net.delay = partial(between_brokers, delay)
                with trio.move_on_after(25):
                    async for message in consumer:
                        await message.nack(delay_level=-1)
                assert 1 <= await mq.admin.dead_letters("g") <= most
                assert (await mq.admin.progress("g", "T"))[0].consumer_offset == offset
