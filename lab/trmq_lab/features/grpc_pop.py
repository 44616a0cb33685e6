"""The story of `pop` with gRPC clients. A message group takes the place of a queue, and the proxies are killed too."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

import trio

import trmq
from trmq.errors import TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.receipts import Receipt
from trmq_lab.features.play import Feature, Run
from trmq_lab.features.pop import INVISIBLE_S, TOPIC, Story, story
from trmq_lab.grpc_client import GrpcClient
from trmq_specs.features import pop

MESSAGE_GROUPS = 5

# A further group if the brokers have endpoints. It acks each message, some before the record of their pop is due and some after it.
PUSH = "push"
PUSH_RETRIES_MAX = 16

PUSH_WAIT_S = 20.0
PUSH_WORK_S = 0.08


class GrpcStory(Story):
    def __init__(self, run: Run, mq: trmq.Client) -> None:
        super().__init__(run, mq)
        if run.plan.own_endpoints:
            self.retries_max[PUSH] = PUSH_RETRIES_MAX
            self.done[PUSH] = set()

    async def produce(self) -> None:
        run = self.run
        client = await self.run.connect_grpc("producer", TOPIC)
        for id in count():
            if not run.striking:
                return
            with suppress(TrmqError):
                await client.send(TOPIC, b"%d" % id, message_group=str(key := run.rng.randrange(MESSAGE_GROUPS)))
                self.was_sent(id, key)
            await run.pace(run.rng.random() * 0.8)

    async def consume(self, group: str) -> None:
        run = self.run
        client = await self.run.connect_grpc(group, TOPIC)
        if group == PUSH:
            # An official client always has several calls open. With only one, the endpoint would take it for nginx.
            for servers in run.groups * 2:
                run.nursery.start_soon(self._consume_pushed, client, servers.name)
            return
        while True:
            since = trio.current_time()
            try:
                messages = await client.receive(TOPIC, group, 1 if group == "orderly" else 4, invisible=INVISIBLE_S)
            except TrmqError:
                await trio.sleep(0.5)
                continue
            if group != "orderly":  # a message group also waits for the others in its queue
                self.waited(group, since)
            for message in messages:
                id = self._note_received(group, message)
                run.nursery.start_soon(self.work, group, id, partial(client.change, group, message), partial(client.ack, group, message))

    async def _consume_pushed(self, client: GrpcClient, broker: str) -> None:
        while True:
            try:
                for message in await client.receive(TOPIC, PUSH, 4, invisible=None, wait=PUSH_WAIT_S, broker=broker):
                    self.run.nursery.start_soon(self._work_on_pushed, client, self._note_received(PUSH, message), message)
            except TrmqError:
                await trio.sleep(0.5)

    async def _work_on_pushed(self, client: GrpcClient, id: int, message: pb.Message) -> None:
        await trio.sleep(self.run.rng.random() * PUSH_WORK_S)
        self.run.note(pop.JobDone(trio.current_time(), PUSH, id))
        self.done[PUSH].add(id)
        with suppress(TrmqError):
            await self.acknowledge(PUSH, id, partial(client.ack, PUSH, message))

    def _note_received(self, group: str, message: pb.Message) -> int:
        """Returns its id."""
        id = int(message.body)
        system = message.system_properties
        self.received(group, id, int(system.message_group), system.delivery_attempt - 1, Receipt.parse(system.receipt_handle).handle)
        return id


FEATURE = Feature(partial(story, kind=GrpcStory), page=pop, excludes=("pop",), movable=True, keeps_routes=True)
