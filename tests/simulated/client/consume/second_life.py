"""A topic that is deleted and made again."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
import trio.testing

import trmq
from simulated.client.lab import running


async def make_again(mq: trmq.Client, count: int) -> None:
    await mq.admin.delete_topic("T")
    await mq.admin.create_topic("T", queues=1)
    await trio.sleep(15)
    async with mq.producer() as producer:
        await producer.send_batch("T", [producer.prepare("T", "new", tag="new") for _ in range(count)])


@asynccontextmanager
async def twenty_old() -> AsyncIterator[tuple[trmq.Client, trmq.Client]]:
    """Two clients, a group "g", and a topic with twenty messages."""
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, other.producer() as producer:
        await other.admin.create_topic("T", queues=1)
        await other.admin.create_group("g")
        await producer.send_batch("T", ["old"] * 20)
        yield mq, other
