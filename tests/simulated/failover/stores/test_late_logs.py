"""A log that began with the last file lacks older records. No consumer skips them, and a new copy never costs the last replica."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from simulated.failover.group import MODES, OK, Group, group, until
from simulated.failover.steps import FILLER, SMALL, begin_with_the_last_file, expire, masters, move
from trmq.broker.membership.failover import older_records
from trmq.cluster_ops.survey.cluster import survey
from trmq.errors import ConnectionLost
from trmq.sim.disk import SimDisk
from trmq.wire.codes import ResponseCode

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("mode", MODES)]


def fill(made: Group, *names: str) -> None:
    """The disks have room for some more messages, but not for the older records."""
    for name in names:
        disk = made[name].host.disk
        disk.capacity = int((disk.used + made[name].store.min_phy - 1000) / 0.85)


async def lose_the_older_records(made: Group) -> str:
    """Only "0" has them, and it is down. Returns the winner."""
    await made.send("0", *FILLER * 8)
    for name in "12":
        await made.lab.start_broker(name, broker_name="a", broker_role="SLAVE", broker_id=int(name), sync_from_last_file=True, **SMALL)
    await trio.sleep(5)
    fill(made, "1", "2")
    assert await move(made, "0", made.mode) == "0"
    assert await made.send("0", b"new") == [OK]
    await trio.sleep(5)
    made.crash("0")
    await trio.sleep(60)
    (winner,) = masters(made)
    return winner


async def test_consumers_wait_for_the_older_records(autojump_clock, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made, made.lab.connect() as mq:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        assert await made.send("0", b"old") == [OK]
        client = await made.client(winner := await lose_the_older_records(made))
        assert (await client.pull(suspend_timeout_millis=0)).code == ResponseCode.SYSTEM_BUSY
        assert await made.send(winner, b"refused") == [ResponseCode.SERVICE_NOT_AVAILABLE]
        assert any("lacks the group's older records" in problem for problem in (await survey(mq, "a"))[0]["problems"])
        await made.start("0")
        await until(lambda: masters(made) == ["0"], 20)
        assert (await made.read(await made.master()))[:1] == [b"old"]


@pytest.mark.parametrize("wait", [{"DELAY": "6"}, {"TIMER_DELAY_MS": "120000"}])
async def test_a_message_that_waits_in_the_older_records_is_delivered(autojump_clock, mode, wait, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        assert (await (await made.client("0")).send("Later", b"old", wait)).code == OK
        original = made.send

        async def send(name: str, *bodies: bytes) -> list[int]:
            codes = await original(name, *bodies)
            await (await made.client(name)).send("Later", b"new", wait)
            return codes

        made.send = send
        await lose_the_older_records(made)
        await trio.sleep(120)
        await made.start("0")
        await until(lambda: masters(made) == ["0"], 20)
        await trio.sleep(200)
        assert b"old" in (await (await made.client("0")).pull("Later", suspend_timeout_millis=0)).body


async def test_an_operator_gives_the_older_records_up(autojump_clock, caplog, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        await lose_the_older_records(made)
        assert "forget STORE trmq/group.json" in caplog.text
        for name in "12":
            made.crash(name)
            made.forget(name, "trmq/group.json")
        for name in "12":
            await made.start(name)
        assert await made.send(await made.master(), b"on") == [OK]
        assert [made[name].opened.group_file.lacks_from for name in "12"] == [None, None]


async def test_a_log_is_whole_when_the_master_has_deleted_the_older_records(autojump_clock, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await begin_with_the_last_file(made)
        await expire(made["0"])
        assert await move(made, "0", mode) == "0"
        await trio.sleep(2)
        made.crash("0")
        assert await made.send(await made.master(), b"new") == [OK]


async def test_slaves_copy_again_one_at_a_time(autojump_clock, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await begin_with_the_last_file(made)
        start, end, holders = made["1"].store.min_phy, made["0"].store.max_phy, set()

        async def watch() -> None:
            while True:
                stores = [made[name].store for name in "12" if name in made.lab.brokers]
                if len(stores) == 2:
                    holders.add(sum(store.min_phy <= start and store.max_phy >= end for store in stores))
                await trio.sleep(0.001)

        for name in "12":
            made[name].host.disk.latency = 0.005
        made.lab.nursery.start_soon(watch)
        await move(made, "0", mode)
        await until(lambda: all(made[name].store.min_phy == 0 and made[name].store.max_phy >= end for name in "12"), 30)
        assert 0 not in holders


@pytest.mark.parametrize("is_small", [True, False], ids=["at once", "when it is elected"])
async def test_the_only_slave_gets_the_older_records_and_takes_over(autojump_clock, monkeypatch, mode, seed, is_small):
    """It has the only other copy of the acknowledged messages, so it keeps its log meanwhile."""
    if not is_small:
        monkeypatch.setattr(older_records, "SMALL_LOG_BYTES", 0)
    async with group(mode, 2, seed, start=False, **SMALL) as made:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        assert await made.send("0", b"old") == [OK]
        assert (await (await made.client("0")).send("Later", b"waits", {"DELAY": "9"})).code == OK
        await made.send("0", *FILLER * 8)
        assert (await (await made.client("0")).send("Later", b"too", {"DELAY": "9"})).code == OK
        await made.lab.start_broker("1", broker_name="a", broker_role="SLAVE", broker_id=1, sync_from_last_file=True, **SMALL)
        await trio.sleep(5)
        await move(made, "0", mode)
        await trio.sleep(60)
        assert (made["1"].opened.group_file.lacks_from is None) == is_small
        assert not made["1"].host.disk.exists("trmq/lost.json")
        made.crash("0")
        if mode == "vote":  # one of two voters is no majority, so an empty one replaces the master
            made.world.host("broker-0").disk = SimDisk()
            await made.start("0")
        await trio.sleep(300)
        assert masters(made) == ["1"]
        assert (await made.read("1"))[:1] == [b"old"]
        assert b"waits" in (await (await made.client("1")).pull("Later", suspend_timeout_millis=0)).body


async def test_a_slave_notices_that_the_master_has_deleted_the_older_records(autojump_clock, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await begin_with_the_last_file(made)
        fill(made, "1", "2")
        await move(made, "0", mode)
        await trio.sleep(5)
        assert all(made[name].opened.group_file.lack for name in "12")
        await expire(made["0"])
        await trio.sleep(70)
        for name in "012":
            made.crash(name)
        for name in "12":
            await made.start(name)
        assert await made.send(await made.master(within=60), b"new") == [OK]


@pytest.mark.parametrize("usage", [0.87, 0.92])
async def test_a_whole_log_on_a_full_disk_takes_over(autojump_clock, mode, usage, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        disk = made["0"].host.disk
        await lose_the_older_records(made)
        disk.capacity = int(disk.used / usage)
        await made.start("0")
        await trio.sleep(120)
        assert masters(made) == ["0"]
        assert await made.send("0", b"on") == [OK]


async def test_a_full_master_does_not_wait_for_a_slave_that_cannot_take_over(autojump_clock, mode, seed):
    async with group(mode, 2, seed, start=False, **SMALL) as made:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        await made.send("0", *FILLER * 20)
        await made.lab.start_broker("1", broker_name="a", broker_role="SLAVE", broker_id=1, sync_from_last_file=True, **SMALL)
        await trio.sleep(5)
        await move(made, "0", mode)
        await trio.sleep(5)
        await (client := await made.client("0")).pull("T")
        await client.commit("g", "T", 0, len(FILLER) * 20)
        for name in "01":
            made[name].host.disk.capacity = int(made["0"].host.disk.used / 0.84)
        for _ in range(120):
            assert await made.send("0", bytes(1000)) == [OK]
            await trio.sleep(2)


async def test_a_late_master_that_stops_moves_no_consumer(autojump_clock, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        client = await made.client(winner := await lose_the_older_records(made))
        broker, codes = made[winner], set()
        end = broker.store.max_phy
        made.cut("1" if winner == "2" else "2", f"broker-{winner}")
        broker.stop()
        with suppress(ConnectionLost), trio.move_on_after(1):
            while True:
                codes.add((await client.pull(suspend_timeout_millis=0)).code)
                await trio.sleep(0.01)
        assert (codes, broker.store.max_phy) == ({ResponseCode.SYSTEM_BUSY}, end)


async def test_older_records_that_end_before_the_winners_log_are_kept(autojump_clock, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await made.lab.start_broker("0", broker_name="a", **SMALL)
        await made.lab.start_broker("behind", broker_name="a", broker_role="SLAVE", broker_id=9, **SMALL)
        assert await made.send("0", b"old") == [OK]
        await trio.sleep(1)
        made.crash("behind")
        winner = await lose_the_older_records(made)
        await made.lab.start_broker("behind", broker_name="a", broker_role="SLAVE", broker_id=9, file_reserved_time=0, **SMALL)
        await trio.sleep(30)
        assert b"old" in made.log("behind")
        assert "lacks the records between" in made["behind"].round.replication.slave.problem
        assert masters(made) == [winner]
