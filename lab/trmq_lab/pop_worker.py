"""A simple consumer in a simulated cluster, which does one thing at a time when it is told to. It records the events of the page `pop`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress

import trio

import trmq
from trmq.broker.service import Broker
from trmq.client.pop.simple_consumer import SimpleConsumer
from trmq.client.values.delivery import Delivery
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.pop import OF_A_SLAVE
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_specs.features import pop
from trmq_specs.history import BrokerStarted

GROUP = "workers"
INVISIBLE_S = 5.0
RETRIES_MAX = 1
DRAIN_S = 90.0
DRAIN_RECEIVES_MAX = 1000
"""Far more than a run has jobs. A broker that repeats acknowledged messages would keep the worker busy for hours."""


def slave_has_served(brokers: Iterable[Broker], since: float) -> bool:
    """Whether an ack that was sent at this time may have gone to a slave. Its answer does not say who has confirmed it."""
    return any(broker.opened.pops.stands_in or broker.opened.pops.stood_in_at >= since for broker in brokers)


class PopWorker:
    """The only member of its group. A job is a place in a queue, so a message that is stored twice is two jobs."""

    def __init__(self, cluster: Cluster, consumer: SimpleConsumer, *, orderly: bool) -> None:
        self._cluster = cluster
        self._consumer = consumer
        self._orderly = orderly
        self._expected: dict[int, str] = {}  # job -> the id of its message

    def expect(self, id: str) -> None:
        """Call this when a send has ended. A delayed message is no expected job, because its answer does not name its final place."""
        sent = self._cluster.clients.outcomes[id]
        if sent.status == "OK" and sent.queue is not None:
            job, queue = self._numbers(sent.group, sent.queue[1], sent.queue_offset)
            self._expected[job] = id
            self._cluster.note(pop.JobSent(sent.at, job, queue))

    async def receive(self, timeout: float = 0.0) -> list[Delivery]:
        messages = await self._consumer.receive(1 if self._orderly else 4, timeout=timeout)
        now = trio.current_time()
        for message in messages:
            job, queue = self._numbers(message.queue.broker_name, message.queue.queue_id, message.offset)
            by_slave = message.handle.revive_qid >= OF_A_SLAVE
            self._cluster.note(pop.JobReceived(now, GROUP, job, queue, message.reconsume_times, self._calm_period(), by_slave))
            self._cluster.note(pop.JobKept(now, GROUP, job, INVISIBLE_S))
        return messages

    async def ack(self, message: Delivery) -> None:
        """The broker refuses the ack if it has delivered the message again."""
        self._cluster.note(pop.JobDone(asked := trio.current_time(), GROUP, self._job(message)))
        with suppress(trmq.TrmqError):
            await self._consumer.ack(message)
            if not slave_has_served(self._cluster.brokers.values(), asked):
                self._cluster.note(pop.JobAcked(trio.current_time(), GROUP, self._job(message)))

    async def keep(self, message: Delivery, seconds: float) -> None:
        began = trio.current_time()
        with suppress(trmq.TrmqError):
            await self._consumer.change_invisible_time(message, seconds)
            self._cluster.note(pop.JobKept(began, GROUP, self._job(message), seconds))

    async def drain(self) -> None:
        """Ack everything that comes, for as long as P-POP-1 allows."""
        deadline = trio.current_time() + DRAIN_S
        receives = 0
        while (left_s := deadline - trio.current_time()) > 0 and (receives := receives + 1) <= DRAIN_RECEIVES_MAX:
            for message in await self.receive(left_s):
                await self.ack(message)
        logs = [self._cluster.logs[master] for master in self._cluster.masters.values()]
        dead = {record.id for log in logs for record in log.records() if record.queue[0] == f"%DLQ%{GROUP}"}
        jobs = frozenset(job for job, id in self._expected.items() if id in dead)
        self._cluster.note(pop.JobsEnded(trio.current_time(), GROUP, self._orderly, RETRIES_MAX, jobs))

    def _numbers(self, broker_group: str, queue_id: int, offset: int) -> tuple[int, int]:
        """A number for the job, which rises with its offset, and one for its queue among those of all broker groups."""
        groups = list(self._cluster.groups)
        queues = self._cluster.queues
        queue = groups.index(broker_group) * queues + queue_id
        return offset * len(groups) * queues + queue, queue

    def _job(self, message: Delivery) -> int:
        return self._numbers(message.queue.broker_name, message.queue.queue_id, message.offset)[0]

    def _calm_period(self) -> int:
        """Each start of a broker begins a new period. 0 while a broker is down."""
        return 0 if self._cluster.down else sum(isinstance(event, BrokerStarted) for event in self._cluster.events)


@asynccontextmanager
async def pop_worker(cluster: Cluster, *, orderly: bool) -> AsyncIterator[PopWorker]:
    settings = encode_body(SubscriptionGroupConfig(GROUP, retry_max_times=RETRIES_MAX, consume_message_orderly=orderly))
    for master in cluster.masters.values():
        answer = await cluster.probe.ask(master, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, settings)
        assert answer.code == 0, answer.remark
    client = await cluster.clients.client("worker")
    async with client.simple_consumer(TOPIC, group=GROUP, invisible=INVISIBLE_S, orderly=orderly, from_where="first") as consumer:
        yield PopWorker(cluster, consumer, orderly=orderly)
