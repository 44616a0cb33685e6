"""Producers in a simulated world: timeouts, cancellation and lost servers."""

from __future__ import annotations

from collections import Counter

import pytest
import trio
import trio.testing

import trmq
from simulated.client.lab import NAMES, running

Clock = trio.testing.MockClock


async def test_a_send_that_timed_out_is_unknown_and_tells_its_key(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await producer.send("T", "before")
        lab.world.net.cut("broker-a", "client", one_way=True)  # requests arrive, answers don't
        began = trio.current_time()
        with pytest.raises(trmq.SendFailed) as failure:
            await producer.send("T", "lost answer")
        assert failure.value.unknown
        assert trio.current_time() - began == pytest.approx(3.0, abs=0.1), "one timeout over all tries"
        lab.world.net.heal()
        copies = await mq.admin.message_by_unique_key("T", failure.value.unique_key)
        assert [m.body for m in copies] == [b"lost answer"], "it was there, and the key finds it"


async def test_a_cancelled_send_notes_its_key(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await producer.send("T", "before")
        lab.world.net.cut("broker-a", "client", one_way=True)
        message = producer.prepare("T", "cancelled")
        notes: list[str] = []
        with trio.move_on_after(0.5):
            try:
                await producer.send(message)
            except trio.Cancelled as cancelled:
                notes += cancelled.__notes__
                raise
        assert message.unique_key in notes[0]
        lab.world.net.heal()
        assert len(await mq.admin.message_by_unique_key("T", message.unique_key)) == 1


async def test_nothing_that_never_left_is_called_unknown(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await producer.send("T", "before")
        lab.crash()
        await trio.sleep(0.1)
        with pytest.raises(trmq.SendFailed) as failure:
            await producer.send("T", "nobody there")
        assert not failure.value.unknown


async def test_a_lost_broker_is_avoided_at_once(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=2)
        assert {(await producer.send("T", "x")).queue.broker_name for _ in range(4)} == {"a", "b"}
        lab.crash("a")
        names = Counter([(await producer.send("T", "x")).queue.broker_name for _ in range(20)])
        assert names == {"b": 20}, "every send succeeded, without its caller noticing"


async def test_a_chosen_queue_is_not_exchanged_for_another(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        at_a = next(queue for queue in await producer.queues("T") if queue.broker_name == "a")
        lab.crash("a")
        with pytest.raises(trmq.SendFailed):
            await producer.send("T", "x", queue=at_a)


async def test_name_servers_stand_in_for_each_other(autojump_clock: Clock) -> None:
    async with running() as lab:
        host = lab.world.host("client")
        async with trmq.connect(f"10.0.0.99:9876;{NAMES}:9876;10.0.0.98:9876", host=host) as mq, mq.producer(group="p") as producer:
            for _ in range(3):
                await producer.send("T", "x", timeout=10)
        async with trmq.connect("10.0.0.99:9876", host=host) as mq, mq.producer(group="p") as producer:
            with pytest.raises(trmq.SendFailed, match="no name server") as failure:
                await producer.send("T", "x", timeout=10)
            assert not failure.value.unknown


async def test_an_unknown_topic_without_creation_is_a_clear_error(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p", create_topics=False) as producer:
        with pytest.raises(trmq.RouteNotFound, match="'T'"):
            await producer.send("T", "x")
