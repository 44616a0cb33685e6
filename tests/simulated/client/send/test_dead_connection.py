"""A send prefers a master that answers to a silent one (P-Q-3)."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.client.lab import Scripted, running
from trmq.client.core import window
from trmq.client.send.failover import RETRIES
from trmq.wire.codes import ResponseCode


@pytest.mark.parametrize("seed_of_world", range(3))
async def test_a_retry_prefers_the_restarted_master_to_a_silent_one(autojump_clock, seed_of_world):
    async with running("a", "b", seed=seed_of_world) as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.producer(group="p") as producer:
            for _ in range(2):
                await producer.send("T", "opens a connection")

            lab.world.hosts["broker-b"].crash("power")
            await lab.start_broker("b")

            # The producer knows that it has lost a. That broker stays in the route, and its kernel accepts connections.
            lab.world.hosts["broker-a"].pause()
            lab.world.net.reset("client", "broker-a")
            await trio.sleep(0.1)

            try:
                result = await producer.send("T", "meets the dead connection")
            finally:
                lab.world.hosts["broker-a"].resume()

    assert result.queue.broker_name == "b"


@pytest.mark.parametrize("earlier_sends", [2, 3], ids=["one turn", "the other turn"])
async def test_a_first_try_waits_for_a_master_that_answers_if_all_are_lost(autojump_clock, earlier_sends):
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        for _ in range(earlier_sends):
            await producer.send("T", "opens a connection")

        lab.world.hosts["broker-a"].pause()
        lab.world.net.reset("client", "broker-a")
        for _ in range(2):  # after the second loss, the probe of b is a second away
            lab.world.net.reset("client", "broker-b")
            await trio.sleep(0.1)

        try:
            result = await producer.send("T", "finds both masters lost")
        finally:
            lab.world.hosts["broker-a"].resume()

    assert result.queue.broker_name == "b"


async def test_a_retry_after_a_refusal_avoids_a_silent_master(autojump_clock):
    async with running("a") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        async with lab.connect("operator") as operator:
            await operator.admin.create_topic("T", queues=1)
        busy = Scripted(lab, "b", 0, lambda offset: (ResponseCode.PULL_NOT_FOUND, 0, offset))
        await busy.start("T")
        for _ in range(2):
            await producer.send("T", "opens a connection")

        lab.world.hosts["broker-a"].pause()
        lab.world.net.reset("client", "broker-a")
        await trio.sleep(0.1)
        busy.send_code = ResponseCode.SYSTEM_BUSY
        busy.sends.clear()

        with pytest.raises(trmq.SendFailed) as failure:
            await producer.send("T", "is refused")
        lab.world.hosts["broker-a"].resume()

    assert len(busy.sends) == 1 + RETRIES
    assert not failure.value.unknown


async def test_a_send_prefers_a_full_window_to_a_silent_master(autojump_clock, monkeypatch):
    monkeypatch.setattr(window, "SENDS_MAX", 1)
    stored_at = []

    async def send():
        stored_at.append((await producer.send("T", "waits in line")).queue.broker_name)

    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        for _ in range(2):
            await producer.send("T", "opens a connection")

        lab.world.hosts["broker-a"].pause()
        lab.world.net.reset("client", "broker-a")
        await trio.sleep(0.1)
        try:
            async with trio.open_nursery() as nursery:
                for _ in range(6):
                    nursery.start_soon(send)
        finally:
            lab.world.hosts["broker-a"].resume()

    assert stored_at == ["b"] * 6
