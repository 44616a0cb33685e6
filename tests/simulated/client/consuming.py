"""Helpers for the tests of consumers under faults."""

from __future__ import annotations

import trio
import trio.testing

import trmq

from .lab import ClusterRig

Clock = trio.testing.MockClock


async def fill(mq: trmq.Client, count: int, *, queues: int = 1, topic: str = "T") -> list[trmq.MessageQueue]:
    """`count` messages in each of `queues` queues per broker."""
    await mq.admin.create_topic(topic, queues=queues)
    async with mq.producer(group="p") as producer:
        found = sorted(await producer.queues(topic))
        for queue in found:
            for i in range(count):
                await producer.send(topic, str(i), queue=queue)
    return found


def silence(lab: ClusterRig, broker: str, *clients: str) -> None:
    for client in clients:
        lab.world.net.cut(f"broker-{broker}", client)
