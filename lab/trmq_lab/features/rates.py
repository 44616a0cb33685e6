"""Rate limits: two limited groups and a paused one work on a backlog, and a producer floods a limited topic with batches."""

from __future__ import annotations

from contextlib import suppress

import trio

import trmq
from trmq_lab.features.play import Feature, Run
from trmq_specs.features import rates

BACKLOG, FLOODED = "Backlog", "Flooded"
GROUPS = ("pulling", "popping", "paused")
RATE, MESSAGES = 2, 800
SEND_RATE, BATCH = 10, 5
SETTLE_S, MEASURE_S = 45.0, 20.0
"""A client finds a new master with its next poll of the route."""


async def consume(run: Run, mq: trmq.Client, group: str) -> None:
    opened = mq.simple_consumer if group == "popping" else mq.consumer
    async with opened(BACKLOG, group=group, from_where="first") as consumer:
        async for message in consumer:
            async with message:
                run.note(rates.LimitedReceived(trio.current_time(), group))


async def flood(run: Run, mq: trmq.Client) -> None:
    async with mq.producer() as producer:
        while run.striking:
            with suppress(trmq.TrmqError):
                sent = await producer.send_batch(FLOODED, [producer.prepare(FLOODED, "x") for _ in range(BATCH)])
                if sent.status is trmq.SendStatus.SEND_OK:
                    run.note(rates.LimitedSent(trio.current_time(), FLOODED, BATCH))
            await trio.sleep(0.1)


async def prepare(run: Run, mq: trmq.Client) -> None:
    async with mq.producer() as producer:
        for _ in range(MESSAGES // 10):
            await producer.send_batch(BACKLOG, [producer.prepare(BACKLOG, "x") for _ in range(10)])
    for group in GROUPS:
        await mq.admin.create_group(group)
        await mq.admin.limit_group(group, RATE)
        run.note(rates.RateSet(trio.current_time(), group, RATE))
    await mq.admin.limit_topic(FLOODED, SEND_RATE)
    run.note(rates.RateSet(trio.current_time(), FLOODED, SEND_RATE))
    await mq.admin.pause_group("paused")
    run.note(rates.PauseSet(trio.current_time(), "paused"))


async def story(run: Run) -> None:
    for topic in BACKLOG, FLOODED:
        await run.create_topic(topic)
    mq = await run.connect()
    await prepare(run, mq)
    for group in GROUPS:
        run.nursery.start_soon(consume, run, mq, group)
    run.nursery.start_soon(flood, run, mq)
    await trio.sleep(2)
    await run.strike()
    await trio.sleep(SETTLE_S)
    run.note(rates.PauseLifted(trio.current_time(), "paused"))
    await mq.admin.resume_group("paused")
    since = trio.current_time()
    await trio.sleep(MEASURE_S)
    for group in GROUPS:
        run.note(rates.RateMeasured(trio.current_time(), group, since))


FEATURE = Feature(story, page=rates)
