"""A consumer's offsets are committed every five seconds, whatever happens to other brokers."""

from __future__ import annotations

from functools import partial

import trio
import trio.testing

import trmq
from simulated.client.lab import running, take
from trmq.remoting import Job
from trmq.wire.codes import RequestCode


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


async def test_the_first_commit_in_a_topic_goes_alone(autojump_clock):
    """Apache's broker can lose one of two first commits that it handles at once."""
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=4)
        await trio.sleep(1)
        for _ in range(4):
            await producer.send("T", "x")
        handlers, steps = lab.brokers["a"].round.handlers, []
        commit = handlers[RequestCode.UPDATE_CONSUMER_OFFSET]

        async def slowly(round_, conn, command):
            if command.ext["topic"] == "T":
                steps.append("begun")
                await trio.sleep(0.1)  # simulated
                steps.append("ended")
            return commit(round_, conn, command)

        handlers[RequestCode.UPDATE_CONSUMER_OFFSET] = lambda *request: Job(partial(slowly, *request))
        async with mq.consumer("T", group="g", from_where=trmq.FromWhere.FIRST) as consumer:
            await take(consumer, 4)
        assert steps[:5] == ["begun", "ended", "begun", "begun", "begun"]
