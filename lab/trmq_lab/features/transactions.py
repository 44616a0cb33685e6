"""Two producers of one group run transactions that are quick, slow or left open, and answer each other's checks. A consumer reads."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio

import trmq
from trmq_lab.features.play import Feature, Run, queue_number
from trmq_lab.testbed.nodes import until
from trmq_specs.features import transactions
from trmq_specs.features.transactions import TransactionDelivered, TransactionsDrained, WorkDone

TOPIC = "Orders"
DRAIN_S = 180.0
QUIET_S = 8.0
CONFIG = {"transaction_time_out": 1000, "transaction_check_interval": 2000, "transaction_check_max": 1000}
WITHOUT_FAULTS = ("P-TXN-5", "P-TXN-6", "P-TXN-7")
"""These clauses need a broker without faults, and producers that note each check."""


class Shop:
    """`outcomes` stands for the producers' database. None: the work is under way."""

    def __init__(self, run: Run) -> None:
        self.outcomes: dict[str, bool | None] = {}
        self.delivered: set[str] = set()
        self._run = run
        self._numbers = count()

    async def check(self, message: trmq.Received) -> bool | None:
        return await self.outcome_of(message.body)

    async def outcome_of(self, body: bytes) -> bool | None:
        self._run.sometimes["a check"] += 1
        await trio.sleep(self._run.rng.choice((0.0, 0.0, 0.3, 2.5)))
        return self.outcomes[body.decode()]

    async def start_producer(self, name: str) -> None:
        self._run.nursery.start_soon(self.produce, await self._run.connect(name))

    async def produce(self, client: trmq.Client) -> None:
        async with client.producer(group="shop", checker=self.check, check_topics=[TOPIC]) as producer, trio.open_nursery() as nursery:
            while self._run.striking:
                nursery.start_soon(self._transact, producer, f"t{next(self._numbers)}")
                await self._run.pace(self._run.rng.choice((0.01, 0.2, 0.8)))
            await trio.sleep_forever()

    async def _transact(self, producer: trmq.Producer, id: str) -> None:
        rng = self._run.rng
        self.outcomes[id] = None
        level = int(rng.random() < 0.15)
        with suppress(trmq.SendFailed, trmq.RouteNotFound):
            async with producer.transaction(TOPIC, id, delay_level=level, check_after=rng.choice((None, None, None, 3))) as transaction:
                committed = await self._work(id, level)
                if rng.random() < 0.25:
                    transaction.leave_open()
                elif not await (transaction.commit() if committed else transaction.rollback()):
                    self._run.sometimes["an end was not confirmed"] += 1
        self.outcomes[id] = bool(self.outcomes[id])

    async def _work(self, id: str, level: int) -> bool:
        rng = self._run.rng
        await trio.sleep(rng.choice((0.0, 0.0, 0.1, 1.5)))
        self.outcomes[id] = committed = rng.random() < 0.75
        self._run.note(WorkDone(id, committed, float(level), trio.current_time()))
        await trio.sleep(rng.choice((0.0, 0.0, 0.0, 1.2, 3.5)))
        return committed

    async def consume(self, client: trmq.Client) -> None:
        async with client.consumer(TOPIC, group="billing", from_where="first") as consumer:
            async for message in consumer:
                async with message:
                    self.delivered.add(id := message.body.decode())
                    place = queue_number(message.queue.broker_name, message.queue.queue_id), message.offset
                    self._run.note(TransactionDelivered(id, message.born_ms, place, trio.current_time()))

    def is_done(self) -> bool:
        return all(outcome is False or id in self.delivered for id, outcome in self.outcomes.items())


async def story(run: Run, kind: type[Shop] = Shop) -> None:
    shop = kind(run)
    await run.create_topic(TOPIC, 2)
    run.nursery.start_soon(shop.consume, await run.connect())
    for name in "first-shop", "second-shop":
        await shop.start_producer(name)
    await trio.sleep(2)
    await run.strike()
    await until(shop.is_done, DRAIN_S)
    run.note(TransactionsDrained(DRAIN_S, trio.current_time()))
    await trio.sleep(QUIET_S)  # a transaction that is open by mistake gets its check


FEATURE = Feature(story, transactions, CONFIG, unused=WITHOUT_FAULTS, movable=True)
