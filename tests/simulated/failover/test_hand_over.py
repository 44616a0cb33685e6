"""The time without a writable master after an orderly stop or a transfer, as trmq's producer sees it."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from simulated.failover.group import MODES, OK, group
from trmq import SendStatus
from trmq.broker.serving.switching.hand_over import transfer
from trmq.errors import ConfigError, RemoteRefused, SendFailed

SYNC_S = 0.015
"""A slow disk. Most of the time goes into syncs that follow one another."""


@pytest.mark.slow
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


@pytest.mark.slow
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
                await made[old].drain()
            if how != "transfer":
                made[old].stop()
            else:
                await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(made.others(old)[0]))
        assert await made.master() != old
        assert [error for error in failures if not (how == "stop" and key and error.unknown)] == []


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("planned", [0, 1])
async def test_a_stop_has_one_successor_so_the_other_voter_takes_the_next_transfer(autojump_clock, planned, seed):
    """The election of a stopping master may choose a successor before the planned hand-over does. A loser would decline for 10 s."""
    async with group("vote", seed=seed) as made, made.lab.connect() as mq:
        old = await made.master()
        await trio.sleep(1)
        for host in made.world.hosts.values():
            host.disk.latency = SYNC_S
        failover = made[old].failover
        failover.replica.stop_began()
        rule = failover.serving.rule
        while not rule.transferring:
            await trio.sleep(0.001)
        with suppress(ConfigError):
            await failover.elector.transfer(made[made.others(old)[planned]].config.broker_id)
        new = await made.master(but=old)
        (other,) = set(made.names) - {old, new}
        await trio.sleep(0.5)
        await mq.admin.elections.transfer(made.lab.address(new), made.lab.address(other))
        assert await made.master(but=new) == other


async def test_a_transfer_that_cannot_succeed_says_why(autojump_clock, caplog):
    async with group("vote") as made, made.lab.connect() as mq:
        master = await made.master()
        await trio.sleep(1)
        away, stopping = made.others(master)
        made[stopping].opened.replica.stop_began()
        await trio.sleep(0.3)
        with pytest.raises(RemoteRefused, match=f"n{stopping} cannot become the master now"):
            await mq.admin.elections.transfer(made.lab.address(master), made.lab.address(stopping))
        assert await made.send(master, b"x") == [OK]
        made.cut(away)
        await transfer(made[master].round, made[away].config.broker_id)
        await trio.sleep(1.1)
        assert f"slave {made[away].config.broker_id} has not taken over" in caplog.text
