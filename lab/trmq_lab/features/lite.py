"""Lite topics: one group subscribes to each new session, and one has a wildcard. Both ack most messages, and forget or give back others.

A session has only a few messages. In a long one, the next message would hide that the broker has forgotten to wake a group.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio

import trmq
from trmq_lab.features.play import Feature, Run
from trmq_specs.features import lite

TOPIC = "Chat"
INVISIBLE_S = 1.5
CALM_S = 2.0
END_S = 20.0
GROUPS = {"named": {}, "all": {"+lite.sub.wildcard": "true"}}


async def produce(run: Run, mq: trmq.Client, named: trmq.LiteConsumer) -> None:
    async with mq.producer() as producer:
        for id in count():
            if not run.striking:
                return
            name = f"s{id // 4 + run.rng.randrange(3)}"
            if name not in named.lite_topics:
                run.nursery.start_soon(subscribe, run, named, name)
            with suppress(trmq.TrmqError):
                if (await producer.send(TOPIC, str(id), lite_topic=name)).status is trmq.SendStatus.SEND_OK:
                    run.note(lite.LineSent(trio.current_time(), name, id))
            await run.pace(run.rng.random() * 0.4)


async def subscribe(run: Run, consumer: trmq.LiteConsumer, name: str) -> None:
    while True:
        await trio.sleep(run.rng.random())
        with suppress(trmq.RemoteRefused):
            return await consumer.subscribe(name)


async def consume(run: Run, consumer: trmq.LiteConsumer) -> None:
    """One message at a time, so the acks are in order. No delivery is older than an ack that came before it."""
    async for message in consumer:
        group = consumer.group
        id = int(message.body)
        dice = run.rng.random() if run.striking else 1.0
        run.note(lite.LineReceived(trio.current_time(), group, str(message.lite_topic), id, message.offset))
        if dice > 0.2:
            run.note(lite.LineDone(trio.current_time(), group, id))
            with suppress(trmq.TrmqError):
                await consumer.ack(message, timeout=3.0)
                run.note(lite.LineAcked(trio.current_time(), group, id, message.offset))
        elif dice > 0.1:
            await message.nack()


async def story(run: Run) -> None:
    mq = await run.connect()
    await mq.admin.create_topic(TOPIC, queues=3, attributes={"message.type": "LITE"})
    for group, attributes in GROUPS.items():
        await mq.admin.create_group(group, attributes={"+lite.bind.topic": TOPIC} | attributes)
    async with (
        mq.lite_consumer(TOPIC, group="named", invisible=INVISIBLE_S) as named,
        mq.lite_consumer(TOPIC, group="all", invisible=INVISIBLE_S) as wildcard,
    ):
        run.nursery.start_soon(produce, run, mq, named)
        run.nursery.start_soon(consume, run, named)
        run.nursery.start_soon(consume, run, wildcard)
        await trio.sleep(CALM_S)
        await run.strike()
        await trio.sleep(2 * INVISIBLE_S)  # a message whose ack is forgotten comes again
        await run.until_kept("P-LITE-1", [lite.LinesEnded(trio.current_time(), group) for group in GROUPS], END_S - 2 * INVISIBLE_S)
        for group in GROUPS:
            run.note(lite.LinesEnded(trio.current_time(), group))


FEATURE = Feature(story, page=lite, excludes=("moving",))
"""A drain refuses a broker group that has lite topics."""
