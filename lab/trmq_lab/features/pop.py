"""Pop consumption: two groups of simple consumers ack most messages, keep some for longer, and forget others.

If the story is alone, a pair first loses its master for a while, and a third group starts meanwhile."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count

import trio

import trmq
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.pop import OF_A_SLAVE, Handle
from trmq_lab.features.play import Feature, Run, queue_number
from trmq_lab.pop_worker import slave_has_served
from trmq_specs.features import pop

TOPIC = "Jobs"
INVISIBLE_S = 2.0
LONGER_S = 4.0
CALM_S = 7.0
END_S = 90.0
RETRIES_MAX = {"workers": 2, "orderly": 16}

# The group that starts while the master is away. It acks each message.
LATE = "late"
LATE_RETRIES_MAX = 16

POISON = 11
"""The workers never ack a message whose id is a multiple of this."""


class Story:
    def __init__(self, run: Run, mq: trmq.Client) -> None:
        self.run = run
        self.mq = mq
        self.calm = 1
        self.broker_group: dict[int, str] = {}
        self.retries_max = dict(RETRIES_MAX)
        """Of the groups that consume from the start."""
        self.sent: set[int] = set()
        self.done: dict[str, set[int]] = {group: set() for group in (*RETRIES_MAX, LATE)}

    async def produce(self) -> None:
        async with self.mq.producer() as producer:
            for id in count():
                if not self.run.striking:
                    return
                with suppress(trmq.TrmqError):
                    sent = await producer.send(TOPIC, str(id), sharding_key=str(self.run.rng.randrange(100)))
                    if sent.status is trmq.SendStatus.SEND_OK:
                        self.was_sent(id, queue_number(sent.queue.broker_name, sent.queue.queue_id))
                await self.run.pace(self.run.rng.random() * 0.8)

    def was_sent(self, id: int, queue: int) -> None:
        self.sent.add(id)
        self.run.note(pop.JobSent(trio.current_time(), id, queue))

    async def consume(self, group: str) -> None:
        """The members share one client. So its answers come in order, and no delivery is older than an ack that came before it."""
        options = self.mq.simple_consumer(TOPIC, group=group, invisible=INVISIBLE_S, orderly=group == "orderly", from_where="first")
        async with options as consumer, trio.open_nursery() as nursery:
            while True:
                since = trio.current_time()
                messages = await consumer.receive(1 if group == "orderly" else 4)
                self.waited(group, since)
                for message in messages:
                    place = int(message.body), queue_number(message.queue.broker_name, message.queue.queue_id)
                    self.received(group, *place, message.reconsume_times, message.handle)
                    change = partial(consumer.change_invisible_time, message, timeout=1.0)
                    nursery.start_soon(self.work, group, int(message.body), change, partial(consumer.ack, message))

    def waited(self, group: str, since: float) -> None:
        """Note a wait for messages before the first fault. A group's first wait may include the start of its consumer."""
        run = self.run
        if self.calm == 1 and self.done[group] and len(run.groups) == 1 and not run.others:
            run.note(pop.JobsAwaited(trio.current_time(), since, group, group == "orderly", RETRIES_MAX[group], self.calm))

    def received(self, group: str, id: int, queue_id: int, times: int, handle: Handle) -> None:
        self.broker_group[id] = handle.broker_name
        self.run.note(pop.JobReceived(trio.current_time(), group, id, queue_id, times, self.calm, handle.revive_qid >= OF_A_SLAVE))

    async def work(self, group: str, id: int, change: Callable[[float], Awaitable[None]], ack: Callable[[], Awaitable[None]]) -> None:
        run = self.run
        dice = 0.5 if group == LATE else self.run.rng.random()
        run.note(pop.JobKept(began := trio.current_time(), group, id, INVISIBLE_S))
        with suppress(trmq.TrmqError):
            if group == "workers" and not id % POISON:
                await change(LONGER_S)
                run.note(pop.JobKept(began, group, id, LONGER_S))
            elif dice > 0.1:
                await trio.sleep(INVISIBLE_S * 1.2 if dice > 0.95 else dice / 10)
                run.note(pop.JobDone(trio.current_time(), group, id))
                self.done[group].add(id)
                await self.acknowledge(group, id, ack)

    async def acknowledge(self, group: str, id: int, ack: Callable[[], Awaitable[None]]) -> None:
        bed = self.run.bed
        servers = (bed.retired | bed.groups)[self.broker_group[id]]
        asked = trio.current_time()
        brokers = list(bed.serving.values())
        first_master = servers.master
        await ack()
        if not slave_has_served((*brokers, *bed.serving.values()), asked):
            now = trio.current_time()
            masters = sorted({first_master, servers.master}) if bed.plan.manual else []
            self.run.note(pop.JobAcked(now, group, id, now - asked, tuple(masters)))

    async def lose_master(self) -> None:
        run = self.run
        (master,) = self.run.servers.masters()
        run.servers.crash(master)
        since = trio.current_time()
        run.nursery.start_soon(self.consume, LATE)
        await trio.sleep_until(since + pop.BY_SLAVE_S)
        run.note(pop.MasterWasAway(trio.current_time(), since, LATE))
        run.servers.start(master)
        assert await run.servers.whole(run.plan.patience_s), "the master did not return"

    async def dead_letters(self, group: str) -> frozenset[int]:
        found: set[int] = set()
        with suppress(trmq.RouteNotFound):
            async with self.mq.reader(f"%DLQ%{group}") as reader:
                while messages := await reader.getmany(32):
                    found.update(int(message.body) for message in messages)
        return frozenset(found)

    async def finish(self, group: str) -> None:
        """Returns when each message is done or dead."""
        while True:
            with suppress(trmq.TrmqError):
                if self.sent <= self.done[group] | await self.dead_letters(group):
                    return
            await trio.sleep(LONGER_S)


async def story(run: Run, kind: type[Story] = Story) -> None:
    for group, retries in RETRIES_MAX.items():
        body = encode_body(SubscriptionGroupConfig(group, retry_max_times=retries, consume_message_orderly=group == "orderly"))
        for servers in run.groups:
            await run.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, body, servers.name)
    await run.create_topic(TOPIC, queues=3)
    told = kind(run, await run.connect())
    run.nursery.start_soon(told.produce)
    for group in told.retries_max:
        run.nursery.start_soon(told.consume, group)
    await trio.sleep(CALM_S)
    told.calm = 0
    groups = dict(told.retries_max)
    if run.plan.mode == "sync-pair" and not run.others:
        groups[LATE] = LATE_RETRIES_MAX
        await told.lose_master()
    await run.strike()
    await trio.sleep(CALM_S)
    told.calm = 2
    with trio.move_on_after(END_S - CALM_S):
        for group in groups:
            await told.finish(group)
        await trio.sleep(LONGER_S + 1)  # a message whose ack is forgotten comes again
    for group, retries in groups.items():
        dead = await run.insist(partial(told.dead_letters, group))
        run.note(pop.JobsEnded(trio.current_time(), group, group == "orderly", retries, dead))


FEATURE = Feature(story, page=pop, movable=True)
