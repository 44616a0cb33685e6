"""With `duplicate_window`, a consumer drops the copies of a message that it has acknowledged, and no others."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import running, take
from trmq.errors import ConfigError


@asynccontextmanager
async def two_groups(**options: Any) -> AsyncIterator[tuple[trmq.Client, trmq.Producer, trmq.Consumer]]:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        async with mq.consumer("T", group="g", from_where="first", **({"duplicate_window": 10} | options)) as consumer:
            yield mq, producer, consumer


async def send_twice(producer: trmq.Producer, body: str = "x") -> trmq.Message:
    message = producer.prepare("T", body)
    for queue in await producer.queues("T"):
        await producer.send(message, queue=queue)
    return message


async def within(seconds: float, consumer: trmq.Consumer) -> trmq.Delivery | None:
    with trio.move_on_after(seconds):
        return await anext(consumer)
    return None


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_copy_waits_for_the_first_and_is_committed_with_its_ack(autojump_clock: MockClock, orderly: bool) -> None:
    async with two_groups(orderly=orderly) as (mq, producer, consumer):
        await send_twice(producer)
        first = await anext(consumer)
        assert await within(6, consumer) is None
        assert sum(queue.lag for queue in await mq.admin.progress("g", "T")) == 2
        await first.ack()
        assert await within(6, consumer) is None
        assert sum(queue.lag for queue in await mq.admin.progress("g", "T")) == 0


@pytest.mark.parametrize("orderly", [False, True])
@pytest.mark.parametrize("how", ["nack", "put_back"])
async def test_a_failed_message_comes_again_until_one_copy_is_acknowledged(autojump_clock: MockClock, how: str, orderly: bool) -> None:
    async with two_groups(orderly=orderly) as (_, producer, consumer):
        await send_twice(producer)
        for _ in range(4):
            message = await within(25, consumer)
            assert message is not None
            assert await within(0.1, consumer) is None
            await (message.nack(delay_level=1) if how == "nack" else message.put_back())
        await take(consumer, 1)
        assert await within(25, consumer) is None


async def test_another_body_under_the_same_key_is_delivered(autojump_clock: MockClock) -> None:
    async with two_groups() as (_, producer, consumer):
        message = await send_twice(producer)
        await take(consumer, 1)
        await producer.send(attrs.evolve(message, body=b"other"))
        assert (await take(consumer, 1))[0].body == b"other"


async def test_a_long_run_of_copies_hides_no_later_message(autojump_clock: MockClock) -> None:
    async with two_groups() as (_, producer, consumer):
        await producer.send_batch("T", [*[producer.prepare("T", "x")] * 100, "last"])
        await trio.sleep(1)
        assert [message.body for message in await take(consumer, 2, within=1)] == [b"x", b"last"]


@pytest.mark.parametrize("end", ["count", "time", "reset"])
async def test_the_window_ends(autojump_clock: MockClock, end: str) -> None:
    async with two_groups(duplicate_window=2, duplicate_window_s=32) as (mq, producer, consumer):
        message = await send_twice(producer)
        await take(consumer, 1)
        assert await within(30 if end == "time" else 6, consumer) is None
        await producer.send(message)
        assert await within(1, consumer) is None
        if end == "reset":
            await mq.admin.reset_offset("g", "T", to_ms=0)
        else:
            await producer.send_many("T", ["y"] * (2 if end == "count" else 1))
            await take(consumer, 2 if end == "count" else 1)
            await trio.sleep(4)
            await producer.send(message)
        assert (await take(consumer, 1, within=25))[0].message_id == message.unique_key


@pytest.mark.parametrize("options", [{"duplicate_window": -1}, {"duplicate_window_s": 0}], ids=str)
async def test_options_that_cannot_work_are_refused(autojump_clock: MockClock, options: dict[str, Any]) -> None:
    async with running() as lab, lab.connect() as mq:
        with pytest.raises(ConfigError, match=next(iter(options))):
            async with mq.consumer("T", group="g", **options):
                pass
