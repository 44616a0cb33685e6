"""A cluster in which one broker group is down."""

from __future__ import annotations

from contextlib import asynccontextmanager

import trio

from simulated.client.lab import running


async def restart_names(lab):
    await trio.sleep(1)
    lab.world.host("names").crash("kill")
    await trio.sleep(1)
    await lab.start_names()
    await trio.sleep(10)


@asynccontextmanager
async def without_b():
    async with running("a", "b") as lab:
        async with lab.connect("earlier") as mq:
            await mq.admin.create_topic("T", queues=1)
            await mq.admin.create_topic("only_a", queues=1, broker=lab.address("a"))
            await mq.admin.create_topic("only_b", queues=1, broker=lab.address("b"))
            await mq.admin.create_group("g")
        await trio.sleep(1)
        lab.crash("b")
        await restart_names(lab)
        async with lab.connect() as mq:
            yield mq
