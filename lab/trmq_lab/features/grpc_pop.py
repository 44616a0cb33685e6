"""The story of `pop` with gRPC clients. A message group takes the place of a queue, and the proxies are killed too."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

import trio

from trmq.errors import TrmqError
from trmq.grpc.receipts import Receipt
from trmq_lab.features.play import Feature
from trmq_lab.features.pop import INVISIBLE_S, TOPIC, Story, story
from trmq_specs.features import pop

MESSAGE_GROUPS = 5


class GrpcStory(Story):
    async def produce(self) -> None:
        run, client = self.run, await self.run.connect_grpc("producer", TOPIC)
        for id in count():
            if not run.striking:
                return
            with suppress(TrmqError):
                await client.send(TOPIC, b"%d" % id, message_group=str(key := run.rng.randrange(MESSAGE_GROUPS)))
                self.was_sent(id, key)
            await run.pace(run.rng.random() * 0.8)

    async def consume(self, group: str) -> None:
        run, client = self.run, await self.run.connect_grpc(group, TOPIC)
        while True:
            try:
                messages = await client.receive(TOPIC, group, 1 if group == "orderly" else 4, invisible=INVISIBLE_S)
            except TrmqError:
                await trio.sleep(0.5)
                continue
            for message in messages:
                id, system = int(message.body), message.system_properties
                self.received(
                    group, id, int(system.message_group), system.delivery_attempt - 1, Receipt.parse(system.receipt_handle).handle
                )
                run.nursery.start_soon(self.work, group, id, partial(client.change, group, message), partial(client.ack, group, message))


FEATURE = Feature(partial(story, kind=GrpcStory), page=pop, excludes=("pop",), movable=True, keeps_routes=True)
