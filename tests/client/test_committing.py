"""A consumer's offsets are committed every five seconds, whatever happens to other brokers."""

from __future__ import annotations

import trio
import trio.testing

import trmq

from .lab import running, take


async def test_a_silent_broker_delays_no_commit_at_another_one(autojump_clock: trio.testing.MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await trio.sleep(1)
        await mq.admin.route("T")
        async with mq.consumer("T", group="g") as consumer:
            lab.world.host("broker-a").crash("power")
            for _ in range(12):
                sent = await producer.send("T", "x", queue=trmq.MessageQueue("T", "b", 0))
                await take(consumer, 1)
                await trio.sleep(5.5)  # simulated
                assert lab.brokers["b"].offsets.query("g", "T", 0) == sent.offset + 1
