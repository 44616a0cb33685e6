"""Filters: three groups with random conditions consume batches with random properties. One condition is costly, and one group pops."""

from __future__ import annotations

import random
from contextlib import suppress
from itertools import count, islice

import trio

import trmq
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PullMessage
from trmq_lab.features.play import Feature, Run
from trmq_specs.features import filters
from trmq_specs.features.filters import Condition

TOPIC = "Filtered"
END_S = 60.0
NAMES = ("a", "b", "c")
VALUES = ("1", "4", "5.5", "9", "1700000000000", "x", "it's")
BAD = ("a > 1 b", "a == 1", "a IN (1)", "(a > 1", "")


def draw_condition(rng: random.Random, depth: int) -> Condition:
    kind = rng.choice(("AND", "OR", "NOT") if depth else (">", ">", "IN", "IS NULL"))
    if depth:
        return kind, *(draw_condition(rng, depth - 1) for _ in range(1 if kind == "NOT" else 2))
    if kind == "IS NULL":
        return kind, rng.choice(NAMES)
    return kind, rng.choice(NAMES), rng.choice((0, 5, 4.5)) if kind == ">" else tuple(rng.sample(VALUES, 3))


def as_sql(condition: Condition) -> str:
    kind, first, *rest = condition
    if kind in ("AND", "OR"):
        return f" {kind} ".join(f"({as_sql(part)})" for part in (first, *rest))
    if kind == "IN":
        return f"{first} IN ('" + "', '".join(text.replace("'", "''") for text in rest[0]) + "')"
    return f"NOT ({as_sql(first)})" if kind == "NOT" else " ".join(map(str, (first, kind, *rest)))


async def produce(run: Run, mq: trmq.Client, done: trio.Event) -> None:
    rng = run.rng
    ids = count()
    async with mq.producer() as producer:
        while run.striking:
            batch = {id: {name: rng.choice(VALUES) for name in rng.sample(NAMES, 2)} for id in islice(ids, rng.choice((1, 1, 3, 14)))}
            acked = False
            with suppress(trmq.TrmqError):
                sent = await producer.send_batch(TOPIC, [producer.prepare(TOPIC, str(id), properties=each) for id, each in batch.items()])
                acked = sent.status is trmq.SendStatus.SEND_OK
            for id, each in batch.items():
                run.note(filters.CandidateSent(trio.current_time(), id, tuple(each.items()), acked))
            await run.pace(rng.random() * 0.3)
    done.set()


async def consume(run: Run, mq: trmq.Client, group: str, condition: Condition) -> None:
    run.note(filters.FilterChosen(trio.current_time(), group, condition))
    opened = mq.simple_consumer if group == "popping" else mq.consumer
    async with opened(TOPIC, group=group, filter=trmq.Sql(as_sql(condition)), from_where="first") as consumer:
        async for message in consumer:
            async with message:
                run.note(filters.MatchReceived(trio.current_time(), group, int(message.body)))


async def pull_badly(run: Run) -> None:
    while run.striking:
        await run.pace(1)
        text = run.rng.choice(BAD)
        header = PullMessage("bad", TOPIC, 0, 0, 32, PULL_SUBSCRIPTION, 0, 0, sub_version=0, subscription=text, expression_type="SQL92")
        if (answer := await run.ask(RequestCode.PULL_MESSAGE, header, group=run.rng.choice(list(run.bed.groups)))) is not None:
            run.note(filters.BadFilterAnswered(trio.current_time(), text, len(answer.body)))


async def story(run: Run) -> None:
    await run.create_topic(TOPIC, queues=2)
    mq = await run.connect()
    produced = trio.Event()
    costly = ("OR", ("NOT", draw_condition(run.rng, 1)), (">", "a", 5), *[("IN", "d", ("x",))] * 250)
    for group, condition in ("pulling", draw_condition(run.rng, 2)), ("costly", costly), ("popping", draw_condition(run.rng, 2)):
        run.nursery.start_soon(consume, run, mq, group, condition)
    run.nursery.start_soon(produce, run, mq, produced)
    run.nursery.start_soon(pull_badly, run)
    await trio.sleep(2)
    await run.strike()
    await produced.wait()
    await run.until_kept("P-FIL-2", [filters.FilteringEnded(trio.current_time())], END_S)
    run.note(filters.FilteringEnded(trio.current_time()))


FEATURE = Feature(story, page=filters, config={"enable_property_filter": True}, unused=("P-FIL-4",), movable=True)
