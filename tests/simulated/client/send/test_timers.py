"""`delay`, `deliver_at` and `recall`."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import running, take
from trmq.client.values.messages import make_message
from trmq.errors import MessageIllegal, RemoteRefused, SendFailed


async def test_messages_come_at_their_times_unless_recalled(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        began_ms = lab.brokers["a"].now_ms()
        await producer.send("T", b"40", deliver_at=datetime.fromtimestamp(began_ms / 1000 + 40, UTC))
        await producer.send("T", b"30", delay=timedelta(seconds=30), properties={"TIMER_OUT_MS": "1", "TIMER_DELAY_SEC": "1"})
        late = await (await producer.enqueue("T", b"20", delay=20)).result()
        sent = [await producer.send("T", b"recalled", delay=10) for _ in range(2)]
        assert await producer.recall(sent[0]) == sent[0].message_id
        await producer.recall(sent[1].recall_handle or "")
        assert [found.body for found in await mq.admin.message_by_unique_key("T", late.message_id)] == [b"20"]
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            got = await take(consumer, 3)
        assert [(message.body, (message.store_ms - began_ms) // 1000) for message in got] == [(b"20", 20), (b"30", 30), (b"40", 40)]
        with pytest.raises(RemoteRefused, match="timestamp invalid"):
            await producer.recall(late)
        with pytest.raises(MessageIllegal, match="not a recall handle"):
            await producer.recall(await producer.send("T", b"now"))
        with pytest.raises(SendFailed, match="timerMaxDelaySec"):
            await producer.send("T", b"x", delay=timedelta(days=4))
        with pytest.raises(MessageIllegal, match="delayed"):
            await producer.send_batch("T", [producer.prepare("T", b"x", delay=1)])


async def test_a_recall_waits_for_a_broker_that_restarts(autojump_clock: MockClock) -> None:
    async with running("a") as lab, lab.connect() as mq, mq.producer() as producer:
        sent: trmq.SendResult = await producer.send("T", b"x", delay=600)
        await trio.sleep(2)
        lab.crash("a")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: producer.recall(sent, timeout=30))
            await trio.sleep(3)
            await lab.start_broker("a")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"delay": 1, "deliver_at": 2}, MessageIllegal),
        ({"delay": 1, "delay_level": 2}, MessageIllegal),
        ({"deliver_at": 1_800_000_000_000}, MessageIllegal),
        ({"delay": float("nan")}, MessageIllegal),
        ({"delay": "5"}, TypeError),
    ],
)
def test_a_bad_time_is_refused_before_the_send(options: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        make_message("T", b"x", "key", **options)
