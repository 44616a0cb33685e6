"""A master whose disk cannot be read, hangs or is full makes way for another broker."""

from __future__ import annotations

import errno
from contextlib import suppress

import pytest
import trio

from simulated.broker.stopping import last_words
from simulated.broker.timed import later
from simulated.failover.group import MODES, OK, group, until
from trmq.errors import ConnectionLost
from trmq.replica.standing.replica_state import Permission

LOG = f"commitlog/{0:020d}"

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("mode", MODES)]


@pytest.mark.parametrize("reader", ["a pull", "a timer", "a delay level"])
async def test_another_broker_delivers_what_the_master_cannot_read(autojump_clock, monkeypatch, mode, reader, seed):
    said, body = last_words(monkeypatch), bytes(9000)
    async with group(mode, seed=seed) as made:
        old = await made.master()
        await made.settled()
        client, properties = await made.client(old), {"a pull": {}, "a timer": {"TIMER_DELAY_SEC": "5"}, "a delay level": {"DELAY": "2"}}
        assert (await client.send("T", body, properties[reader])).code == OK
        assert (await client.send("Other")).code == OK
        await trio.sleep(1)
        made[old].host.disk.spoil(LOG, 5000)
        with suppress(ConnectionLost):
            assert await made.read(old) == []
        new = await made.master(but=old)
        await trio.sleep(5)
        assert list(said) == [f"broker-{old}"]
        assert LOG in said[f"broker-{old}"]
        assert await made.read(new) == [body]
        assert await made.send(new, b"next") == [OK]


async def test_a_winner_that_cannot_read_what_is_done_stops_and_repeats_nothing(autojump_clock, monkeypatch, mode, seed):
    said = last_words(monkeypatch)
    async with group(mode, seed=seed) as made:
        await later(await made.client(old := await made.master()), 1)
        await trio.sleep(5)
        bad = made.others(old)[0]
        made[bad].host.disk.spoil(LOG, 0, made[bad].store.max_phy)
        await made[old].failover.elector.transfer(made[bad].config.broker_id)
        await until(lambda: bool(said), 5)
        new = await made.master(but=bad)
        await trio.sleep(15)
        assert list(said) == [f"broker-{bad}"]
        assert await made.read(new) == [b"x"]


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
@pytest.mark.parametrize(("fault", "within"), [("a write hangs", 10), ("a quota", 5)])
async def test_a_master_that_cannot_write_is_replaced(autojump_clock, mode, flush, fault, within, seed):
    async with group(mode, seed=seed, flush_disk_type=flush) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        await trio.sleep(12)  # no flush waits
        if fault == "a quota":
            made[old].host.disk.fail("write", errno.EDQUOT, path="commitlog/*", times=1000)
        else:
            made[old].host.disk.hold = lambda: 1000
        with trio.move_on_after(0.1):
            assert await made.send(old, b"not stored") != [OK]
        new = await made.master(but=old, within=within)
        await trio.sleep(20)
        await made.send(new, b"2")  # a controller may drop the former master from the set only now
        await trio.sleep(20)
        assert await made.send(new, b"3") == [OK]
        assert await made.read(new) == [b"1", b"2", b"3"]
        made.crash(old)


async def test_a_slow_write_and_a_passing_refusal_keep_the_master(autojump_clock, mode):
    async with group(mode) as made:
        old = await made.master()
        disk, epoch = made[old].host.disk, made[old].failover.assignment.epoch
        assert await made.send(old, b"1") == [OK]
        await trio.sleep(2)
        disk.fail("write", errno.ENOSPC, path="commitlog/*")
        assert [code == OK for code in await made.send(old, b"2", b"3")] == [False, True]
        disk.hold = lambda: 2
        await made.send(old, b"slow")
        disk.hold = None
        await trio.sleep(10)
        assert made[old].failover.assignment.epoch == epoch


async def test_a_broker_avoids_the_role_while_its_bad_sector_lasts(autojump_clock, monkeypatch, mode, seed):
    said, body = last_words(monkeypatch), bytes(90_000)
    async with group(mode, seed=seed, preferred_leader_id="n0") as made:
        await trio.sleep(15)
        old = await made.master()
        assert await made.send(old, body) == [OK]
        for _ in range(3):
            await (await made.client(old)).send("Other", body)
        await trio.sleep(70)  # no start reads this record
        (disk := made[old].host.disk).spoil(LOG, 50_000)
        with suppress(ConnectionLost):
            await made.read(old)
        new = await made.master(but=old)
        await until(lambda: bool(said), 10)
        for _ in range(2):
            made.crash(old)
            await made.start(old)
            await trio.sleep(40)
            assert await made.master() == new
            assert not made[old].opened.replica.may(Permission.STAY_LEADER)
        made.crash(old)
        disk.heal()
        await made.start(old)
        await trio.sleep(40)
        assert made[old].opened.replica.may(Permission.STAY_LEADER)
        assert await made.master() == (old if mode == "vote" else new)
