"""The time without a writable master after an orderly stop or a transfer, as trmq's producer sees it."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from failover.group import MODES, group
from trmq import SendStatus
from trmq.broker.operations.hand_over import drain
from trmq.errors import SendFailed

SYNC_S = 0.015
"""A slow disk. Most of the time goes into syncs that follow one another."""


@pytest.mark.parametrize("how", ["stop", "transfer"])
@pytest.mark.parametrize("mode", MODES)
async def test_sends_pause_for_at_most_300_ms_and_all_get_two_copies(autojump_clock, mode, how, seed):
    async with group(mode, seed=seed) as made, made.lab.connect() as mq, mq.producer(group="p") as producer:
        old, acks = await made.master(), []
        await producer.send("T", b"first")
        await trio.sleep(0.6)
        for host in made.world.hosts.values():
            host.disk.latency = SYNC_S

        async def send_until_another_master_answers() -> None:
            while not acks or acks[0][1].offset_message_id[:16] == acks[-1][1].offset_message_id[:16]:
                with suppress(SendFailed):
                    sent = await producer.send("T", b"x")
                    acks.append((trio.current_time(), sent))
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_until_another_master_answers)
            await trio.sleep(0.015)
            if how == "stop":
                made[old].stop()
            else:
                await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(made.others(old)[0]))
        assert max(later[0] - earlier[0] for earlier, later in pairwise(acks)) <= 0.3
        assert {sent.status for _, sent in acks} == {SendStatus.SEND_OK}


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("how", ["stop", "drain", "transfer"])
@pytest.mark.parametrize("mode", MODES)
async def test_a_hand_over_of_the_only_group_refuses_no_send(autojump_clock, mode, how, key, seed, monkeypatch):
    """A send with a key has one try. After a stop without `drain`, it fails if that try is under way when the connection ends."""
    monkeypatch.setattr("trmq.wire.hand_over.NOT_THE_MASTER", ())  # the field of the answer must be enough
    async with group(mode, seed=seed) as made, made.lab.connect() as mq, mq.producer(group="p") as producer:
        old, failures = await made.master(), []
        await producer.send("T", b"first")
        await trio.sleep(0.6)
        for host in made.world.hosts.values():
            host.disk.latency = SYNC_S

        async def send(after_s: float) -> None:
            await trio.sleep(after_s)
            try:
                await producer.send("T", b"x", sharding_key=key)
            except SendFailed as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(send, number * 0.004)
            await trio.sleep(0.015)
            if how == "drain":
                await drain(made[old])
            if how != "transfer":
                made[old].stop()
            else:
                await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(made.others(old)[0]))
        assert await made.master() != old
        assert [error for error in failures if not (how == "stop" and key and error.unknown)] == []


@pytest.mark.parametrize("other_group", [False, True])
async def test_a_send_waits_for_the_end_of_a_failing_transfer_unless_another_group_takes_it(autojump_clock, other_group):
    async with group("vote") as made, made.lab.connect() as mq, mq.producer(group="p") as producer:
        master = await made.master()
        if other_group:
            await made.lab.start_broker("b")
        await mq.admin.create_topic("T", queues=1)
        await made.begin_a_failing_transfer(master)
        began = trio.current_time()
        for _ in range(2):
            assert (await producer.send("T", b"x")).status is SendStatus.SEND_OK
        assert (trio.current_time() - began < 0.05) == other_group
