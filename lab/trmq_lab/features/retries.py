"""Two consumer groups fail a third of the messages once, and a third always. Their handlers are slow, so a fault finds messages that are
about to be sent back. One group has Go's habits. The other has another kind of client, and its members come and go."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

import trmq
from trmq_lab.features.applications import CLIENTS, RETRIES_MAX, ConsumerGroup, Producers
from trmq_lab.features.play import Feature, Run
from trmq_lab.official.habits import GO
from trmq_specs.features import applications
from trmq_specs.features.applications import FINISH_S, WorkEnded

TOPIC = "Retried"
FAILURES = (0, 1, float("inf"))


async def work(run: Run, number: int, failures: int) -> bool:
    await trio.sleep(run.rng.choice((0.0, 0.5, 3.0, 8.0)) if run.striking else 0.0)
    return failures >= FAILURES[number % len(FAILURES)]


async def finish(run: Run, client: trmq.Client, group: ConsumerGroup, accepted: set[int], deadline: float) -> None:
    """Wait until each message is handled or a dead letter."""
    dead: set[int] = set()
    while accepted - group.handled - dead and trio.current_time() < deadline:
        await trio.sleep(3)
        with suppress(trmq.TrmqError):  # a connection from before a power cut fails at its first use
            if await client.admin.dead_letters(group.name) > len(dead):
                dead = {int(letter.body) async for letter in client.admin.dead_letters_of(group.name)}
    run.note(WorkEnded(group.name, RETRIES_MAX, frozenset(dead), trio.current_time()))


async def story(run: Run) -> None:
    await run.create_topic(TOPIC, 2)
    client = await run.connect("retries")
    producers = Producers(run, TOPIC, keyed=False)
    steady = ConsumerGroup(run, TOPIC, GO.name, partial(work, run))
    changing = ConsumerGroup(run, TOPIC, run.rng.choice([one for one in CLIENTS if one != GO.name]), partial(work, run))
    steady.join()
    changing.join()
    await trio.sleep(1)  # a new group starts at the end of each queue
    run.nursery.start_soon(producers.keep_sending, client)
    run.nursery.start_soon(changing.keep_changing, (4.0, 12.0, 25.0))
    await trio.sleep(3)
    await run.strike()
    deadline = trio.current_time() + FINISH_S
    await producers.ended.wait()
    async with trio.open_nursery() as nursery:
        for group in steady, changing:
            nursery.start_soon(finish, run, client, group, producers.accepted, deadline)


FEATURE = Feature(story, applications, unused=("P-APP-3", "P-APP-4", "P-APP-5"), movable=True, keeps_routes=True)
