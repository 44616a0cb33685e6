"""A topic gets more queues and a second broker group while its consumer groups are stopped. They return during the faults.

A purge takes the first message of each queue, so none counts as young. A new group runs for a while before the faults.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio

import trmq
from trmq.message import MessageQueue, StoredMessage
from trmq.wire.codes import RequestCode
from trmq.wire.headers.admin import CreateTopic
from trmq_lab.features.play import Feature, Run
from trmq_lab.official.consumer import PushConsumer
from trmq_lab.official.habits import PRESETS
from trmq_lab.official.link import Link
from trmq_lab.official.queue_reader import Observer, Settings
from trmq_specs.features.moving import BacklogHandled, BacklogSettled

TOPIC = "Growing"
POPS = "pops"
NEW = "newcomer"
END_S = 120.0


async def consume(run: Run, group: str, client: str, host_name: str) -> None:
    """From the last offset, until it is cancelled."""

    async def handle(queue: MessageQueue, message: StoredMessage) -> bool:
        run.note(BacklogHandled(group, int(message.body)))
        return True

    if client == POPS:
        mq = await run.connect(host_name)
        while True:
            with suppress(trmq.TrmqError):  # it cannot open while all servers are down
                async with mq.simple_consumer(TOPIC, group=group) as consumer:
                    async for message in consumer:
                        async with message:
                            run.note(BacklogHandled(group, int(message.body)))
            await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        link = Link(run.host(host_name), nursery, PRESETS[client], run.bed.entrance, run.stage.credentials)
        settings = Settings(client_id=group, group=group, topic=TOPIC, handle=handle)
        await PushConsumer(link, settings, Observer(saw=lambda what: None), run.rng).run()


async def leave_a_backlog(run: Run) -> tuple[int, ...]:
    await run.create_topic(TOPIC, queues=2)
    mq = await run.connect_operator()
    ids = count()
    async with mq.producer() as producer:
        queues = await producer.queues(TOPIC)
        for queue in queues:
            await producer.send(TOPIC, "-1", queue=queue)
        await mq.admin.purge_topic(TOPIC)
        for queue in [*queues, *queues]:
            await producer.send(TOPIC, str(next(ids)), queue=queue)
    await trio.sleep(3)  # they reach all disks
    return tuple(range(next(ids)))


async def story(run: Run) -> None:
    async def start_later(group: str, client: str) -> None:
        await run.stage.began.wait()
        await trio.sleep(run.rng.expovariate(1 / 5))
        await consume(run, group, client, f"{group}-again")

    stopped = {f"stopped-{number}": client for number, client in enumerate((*PRESETS, POPS))}
    await run.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, CreateTopic(TOPIC, "TBW102", 1, 1, 6, "SINGLE_TAG", False))
    await trio.sleep(1)
    with trio.move_on_after(3):
        async with trio.open_nursery() as nursery:
            for group, client in stopped.items():
                nursery.start_soon(consume, run, group, client, group)
    settled = BacklogSettled(await leave_a_backlog(run), tuple(stopped), (NEW,))
    with trio.move_on_after(3):
        await consume(run, NEW, run.rng.choice(list(PRESETS)), NEW)
    for group, client in stopped.items():
        run.nursery.start_soon(start_later, group, client)
    await run.strike()
    await run.until_kept("P-MOV-5", [settled], END_S)
    run.note(settled)


FEATURE = Feature(story, page=None, also=("P-MOV-5",), groups_min=2)
