"""A message that an admin tool hands to a consumer has an owner of its own. It must not disturb the other messages."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import running
from trmq.wire.codes import RequestCode


@pytest.mark.parametrize(("serves", "window"), [(False, 0), (True, 0), (False, 10)])
async def test_the_tool_and_the_group_each_get_their_own_acks(autojump_clock: MockClock, serves: bool, window: int) -> None:
    async def handle(message: trmq.Delivery) -> None:
        seen.append(message.body)

    async def consume() -> None:
        if serves:
            await mq.serve("T", handle, group="g", concurrency=1)
            return
        async with mq.consumer("T", group="g", duplicate_window=window) as consumer:
            async for message in consumer:
                async with message:
                    await handle(message)

    seen: list[bytes] = []
    async with running() as lab, lab.connect() as mq, mq.producer() as producer, trio.open_nursery() as nursery:
        await mq.admin.create_topic("T", queues=1)
        prepared = producer.prepare("T", b"x")
        sent = await producer.send(prepared)
        async with mq.consumer("T", group="g", from_where="first") as earlier:
            await (await anext(earlier)).ack()
        nursery.start_soon(consume)
        await trio.sleep(2)
        (master,) = await mq.admin.masters()
        fields = {"consumerGroup": "g", "clientId": mq.client_id, "msgId": sent.offset_message_id, "brokerName": "a"}
        answer = await mq.admin._instance.remoting.request(master.address, RequestCode.CONSUME_MESSAGE_DIRECTLY, fields, timeout=20)
        assert b"CR_SUCCESS" in bytes(answer.body)
        await producer.send(prepared)
        await trio.sleep(1)
        assert (seen, sum((await (await mq.consumer_of("g")).lag()).values())) == ([b"x", b"x"], 0)
        nursery.cancel_scope.cancel()
