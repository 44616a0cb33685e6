"""Consumers of each kind that note when they get a message, in a simulated cluster with a gRPC endpoint."""

from collections import Counter
from itertools import cycle
from typing import NamedTuple

import trio

import trmq

KINDS = ("pull", "orderly", "pop", "grpc-push", "grpc-simple")


class Got(NamedTuple):
    at: float
    member: int
    queue: int
    body: bytes


class Members:
    """The members of one group. Each has a client of its own."""

    def __init__(self, rig, kind, count=1, group="g", topic="T"):
        self.got: list[Got] = []
        self._rig, self._kind, self._group, self._topic = rig, kind, group, topic
        for number in range(count):
            rig.nursery.start_soon(self._by_grpc if kind.startswith("grpc") else self._by_remoting, number)

    async def _by_remoting(self, number):
        async with trmq.connect(self._rig.cluster.namesrv) as mq:
            opened = mq.simple_consumer if self._kind == "pop" else mq.consumer
            options = {"orderly": True} if self._kind == "orderly" else {}
            async with opened(self._topic, group=self._group, from_where="first", **options) as consumer:
                async for message in consumer:
                    self.got.append(Got(trio.current_time(), number, message.queue.queue_id, message.body))
                    await message.ack()

    async def _by_grpc(self, number):
        """A refusal would end the test. Like Java's client, it asks the broker groups in turn."""
        client, invisible = self._rig.client(f"{self._group}{number}"), None if self._kind == "grpc-push" else 30.0
        for broker in cycle(sorted((await self._rig.admin.route(self._topic)).brokers)):
            if messages := await client.receive(self._topic, self._group, invisible=invisible, wait=20, broker=broker):
                self.got += [Got(trio.current_time(), number, one.system_properties.queue_id, one.body) for one in messages]
                await client.ack(self._group, *messages)

    async def during(self, seconds):
        """What they get in the next `seconds`."""
        before = len(self.got)
        await trio.sleep(seconds)
        return self.got[before:]

    async def per_s(self, seconds=5):
        return len(await self.during(seconds)) / seconds


def shares(got, key):
    return Counter(getattr(one, key) for one in got)


async def fill(mq, count, topic="T"):
    """`count` messages, evenly in all queues. Each has another body."""
    queues = (await mq.admin.route(topic)).publish
    async with mq.producer() as producer:
        for queue in queues:
            names = [f"{queue.broker_name}/{queue.queue_id}/{number}" for number in range(count // len(queues))]
            for first in range(0, len(names), 500):
                await producer.send_batch(topic, [producer.prepare(topic, name) for name in names[first : first + 500]], queue=queue)


async def backlog(rig, count, *, queues=10, rate=None, **topic):
    await rig.admin.create_topic("T", queues=queues, shrink=True, **topic)
    await rig.admin.create_group("g")
    await fill(rig.mq, count)
    if rate:
        await rig.admin.limit_group("g", rate)
