"""Rate limits: two limited groups and a paused one work on a backlog, and a producer floods a limited topic with batches.

During the faults the operator pauses further groups, whose consumers start afterwards.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

import trmq
from trmq.message import MessageQueue
from trmq_lab.features.moving import NEW
from trmq_lab.features.play import Feature, Run
from trmq_lab.testbed.servers import broker_nodes
from trmq_specs.features import rates

BACKLOG = "Backlog"
FLOODED = "Flooded"
PULLS, POPS, PAUSED = GROUPS = "slow-pulls", "slow-pops", "paused"
PAUSED_LATER = ("paused-1", "paused-2", "paused-3")
RATE = 2
MESSAGES = 300
SEND_RATE = 10
BATCH = 5

# A client finds a new master with its next poll of the route.
SETTLE_S = 45.0
MEASURE_S = 20.0


class Limits:
    """Each broker group counts for itself, so the events name a consumer group or a topic as NAME@BROKER_GROUP."""

    def __init__(self, run: Run, mq: trmq.Client, operator: trmq.Client) -> None:
        self._run = run
        self._mq = mq
        self._admin = operator.admin
        self._homes = [servers.name for servers in run.groups]
        self.paused: list[str] = []

    def everywhere(self, name: str) -> list[str]:
        return [f"{name}@{home}" for home in self._homes]

    async def consume(self, group: str) -> None:
        opened = self._mq.simple_consumer if group == POPS else self._mq.consumer
        async with opened(BACKLOG, group=group, from_where="first") as consumer:
            async for message in consumer:
                async with message:
                    self._run.note(rates.LimitedReceived(trio.current_time(), f"{group}@{message.queue.broker_name}"))

    async def flood(self) -> None:
        async with self._mq.producer() as producer:
            while self._run.striking:
                with suppress(trmq.TrmqError):
                    sent = await producer.send_batch(FLOODED, [producer.prepare(FLOODED, "x") for _ in range(BATCH)])
                    if sent.status is trmq.SendStatus.SEND_OK:
                        self._run.note(rates.LimitedSent(trio.current_time(), f"{FLOODED}@{sent.queue.broker_name}", BATCH))
                await self._run.pace(0.1)

    async def add_backlog(self, messages: int) -> None:
        async with self._mq.producer() as producer:
            for home in self._homes * (messages // 10):
                batch = [producer.prepare(BACKLOG, "x") for _ in range(10)]
                await self._run.insist(partial(producer.send_batch, BACKLOG, batch, queue=MessageQueue(BACKLOG, home, 0)))

    async def limit(self) -> None:
        for group in (*GROUPS, *PAUSED_LATER):
            await self._admin.create_group(group)
            await self._admin.limit_group(group, RATE)
            self._note_limit(group, RATE, self._homes)
        await self._admin.limit_topic(FLOODED, SEND_RATE)
        self._note_limit(FLOODED, SEND_RATE, [*self._homes, NEW])  # a broker group that is added gets the limit too

    def _note_limit(self, name: str, rate: int, homes: list[str]) -> None:
        for home in homes:
            self._run.note(rates.RateSet(trio.current_time(), f"{name}@{home}", rate, broker_nodes(home, self._run.plan.brokers)))

    async def pause(self, group: str) -> None:
        await self._admin.pause_group(group)
        for name in self.everywhere(group):
            self._run.note(rates.PauseSet(trio.current_time(), name))

    async def pause_during_faults(self) -> None:
        await self._run.stage.began.wait()
        for group in PAUSED_LATER:
            await trio.sleep(self._run.rng.uniform(1, 6))
            with suppress(trmq.TrmqError):
                await self.pause(group)
                self.paused.append(group)

    async def resume(self) -> None:
        for name in self.everywhere(PAUSED):
            self._run.note(rates.PauseLifted(trio.current_time(), name))
        await self._run.insist(partial(self._admin.resume_group, PAUSED))  # a connection from before a power cut fails at its first use


async def story(run: Run) -> None:
    for topic in BACKLOG, FLOODED:
        await run.create_topic(topic)
    limits = Limits(run, await run.connect(), await run.connect_operator())
    await limits.add_backlog(MESSAGES)
    await limits.limit()
    await limits.pause(PAUSED)
    for group in GROUPS:
        run.nursery.start_soon(limits.consume, group)
    run.nursery.start_soon(limits.flood)
    run.nursery.start_soon(limits.pause_during_faults)
    await trio.sleep(2)
    await run.strike()
    healed_at = trio.current_time()
    await limits.add_backlog(int(RATE * healed_at))
    for group in limits.paused:
        run.nursery.start_soon(limits.consume, group)
    await trio.sleep_until(healed_at + SETTLE_S)
    await limits.resume()
    since = trio.current_time()
    await trio.sleep(MEASURE_S)
    for group in GROUPS:
        for name in limits.everywhere(group):
            run.note(rates.RateMeasured(trio.current_time(), name, since))


FEATURE = Feature(story, page=rates)
