"""A group that begins at one broker group, and meets another later."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

import trmq
from simulated.client.consuming import fill
from simulated.client.lab import ClusterRig, take

BACKLOG = 3
AT_A = trmq.MessageQueue("T", "a", 0)
"""The queue of the new broker. The old one is called "old"."""


async def begin_elsewhere(lab: ClusterRig, mq: trmq.Client) -> None:
    """The group consumes at the old broker. While it is away, broker a gets the topic and a backlog. Then the old broker crashes.

    Until then, a cannot reach it. Otherwise a would know the group, and need no provisional start.
    """
    for name in lab.brokers:
        lab.world.net.cut(f"broker-{name}", "broker-old")
    await lab.start_broker("old")
    await mq.admin.create_topic("T", queues=1, broker=lab.address("old"))
    await fill_and_read(mq)
    await mq.admin.create_topic("T", queues=1)
    await trio.sleep(40)
    await subscribe_first(mq)
    await fill(mq, BACKLOG)
    await trio.sleep(200)
    lab.crash("old")
    lab.world.net.heal()


async def subscribe_first(mq: trmq.Client) -> None:
    """Let another group subscribe. A topic's first group would start at its oldest message anyway."""
    async with mq.consumer("T", group="first"):
        pass


async def fill_and_read(mq: trmq.Client) -> None:
    async with mq.consumer("T", group="g") as consumer, mq.producer() as producer:
        await producer.send("T", "first")
        await take(consumer, 1)


async def member_gets(lab: ClusterRig, then: Callable[[trmq.Consumer], Awaitable[object]] | None = None) -> list[int]:
    """Run a member while one more message is sent to broker a. Returns the offsets that it gets there."""
    got = []
    async with lab.connect("service") as mq, mq.consumer("T", group="g") as consumer, mq.producer() as producer:
        await producer.send("T", "new", queue=AT_A)
        with trio.move_on_after(30):
            async for message in consumer:
                async with message:
                    got += [message.offset] * (message.queue == AT_A)
        if then is not None:
            await then(consumer)
    return got
