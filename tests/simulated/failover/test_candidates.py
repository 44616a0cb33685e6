"""Who may be elected after a reboot, with a new store, and with a log that begins later."""

from __future__ import annotations

import pytest
import trio

from simulated.failover.group import MODES, OK, Group, group, until
from simulated.failover.steps import FILLER, NEVER_FLUSHES, SMALL, expire, masters, whole
from trmq.broker.membership.failover.controller_link import ControllerSession
from trmq.raft.election import COMPARE_S

both_modes = pytest.mark.parametrize("mode", MODES)


async def lose_both_holders(made: Group, how: str, **options: str) -> str:
    """Two brokers have a message. The master is killed and stays down, and the other one returns. Returns the master."""
    master, holder, lagging = await whole(made)
    made.crash(lagging)
    await trio.sleep(1)
    assert await made.send(master, b"1") == [OK]
    made.crash(holder, how, **options)
    made.crash(master)
    await made.start(holder)
    await made.start(lagging)
    return master


@pytest.mark.slow
@both_modes
async def test_a_rebooted_broker_waits_for_the_one_that_has_what_it_lost(autojump_clock, mode, seed):
    async with group(mode, seed=seed, **NEVER_FLUSHES) as made:
        master = await lose_both_holders(made, "power", kept="none")
        for name in made.others(master):
            made.crash(name)
            await made.start(name)
        await trio.sleep(15)
        assert masters(made) == []
        await made.start(master)
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
@both_modes
@pytest.mark.parametrize(("how", "within"), [("kill", 10), ("power", COMPARE_S + 10)])
async def test_the_group_goes_on_if_that_one_never_returns_and_at_once_after_a_kill(autojump_clock, mode, how, within, seed):
    async with group(mode, seed=seed) as made:
        await lose_both_holders(made, how)
        assert await made.send(await made.master(within=within), b"2") == [OK]


@pytest.mark.slow
@both_modes
async def test_after_a_power_cut_of_all_the_longest_log_wins_although_it_starts_last(autojump_clock, mode, seed):
    async with group(mode, seed=seed, **NEVER_FLUSHES) as made:
        names = await whole(made)
        assert await made.send(names[0], b"1") == [OK]
        await trio.sleep(0.1)
        await made[names[2]].opened.store_service.flush()
        for name in names:
            made.crash(name, "power", kept="none")
        for name in names:
            await trio.sleep(5)
            await made.start(name)
        assert await made.read(await made.master()) == [b"1"]
        await trio.sleep(2)
        made.crash(names[2])
        assert await made.read(await made.master(within=3)) == [b"1"]


@pytest.mark.slow
async def test_a_heartbeat_from_before_a_power_cut_wins_no_election(autojump_clock, monkeypatch):
    async with group("controller", controller_heartbeat_timeout_ms=10_000, **NEVER_FLUSHES) as made:
        master, rebooted, sound = await whole(made)
        assert await made.send(master, b"1") == [OK]
        await trio.sleep(2)
        monkeypatch.setattr(ControllerSession, "_heartbeat", lambda *_: trio.lowlevel.checkpoint())
        made.cut(master, f"broker-{rebooted}")
        made.crash(rebooted, "power", kept="none")
        await made.start(rebooted)
        await trio.sleep(0.2)
        made.crash(master)
        await until(lambda: bool(masters(made)), 5)
        assert masters(made) == [sound]


@pytest.mark.slow
@pytest.mark.parametrize("wiped", [0, 1])
async def test_a_wiped_broker_keeps_its_id_and_is_elected_when_it_has_copied(autojump_clock, wiped, seed):
    async with group("controller", 2, seed) as made:
        names = await whole(made)
        assert await made.send(names[0], b"1") == [OK]
        own_id = made[names[wiped]].failover.own_id
        made.crash(names[wiped], "disk")
        assert (await made.start(names[wiped])).failover.own_id == own_id
        await trio.sleep(5)
        made.crash(names[1 - wiped])
        await trio.sleep(2)
        assert (masters(made), await made.read(names[wiped])) == ([names[wiped]], [b"1"])


@pytest.mark.slow
async def test_a_wiped_broker_does_not_join_the_set_by_the_connection_of_its_former_store(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        master, slave = await whole(made)
        assert await made.send(master, b"1") == [OK]
        await trio.sleep(2)
        made.cut(master, f"broker-{slave}")
        made.crash(slave, "disk")
        made.lab.nursery.start_soon(made.start, slave)
        await trio.sleep(6)
        made.crash(master)
        await trio.sleep(2 * COMPARE_S)
        assert made[slave].is_slave


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["SYNC_FLUSH", "ASYNC_FLUSH"])
async def test_an_old_copy_does_not_take_the_id_of_a_member_that_the_controller_does_not_hear(autojump_clock, flush, seed):
    async with group("controller", 2, seed, flush_disk_type=flush) as made:
        master, slave = await whole(made)
        made.world.host("broker-copy").disk = made[slave].host.disk.clone().crash("kill")
        assert await made.send(master, b"1") == [OK]
        await trio.sleep(2)
        made.cut(slave, "n0")
        await trio.sleep(3)
        assert "a longer log" in (await made.start("copy")).failover.problem
        made.crash("copy")
        made.world.net.heal()
        made.crash(master)
        await until(lambda: masters(made) == [slave], 15)


@pytest.mark.slow
async def test_a_store_that_was_only_out_of_reach_does_not_inherit_the_place_of_its_successor(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        master, slave = await whole(made)
        unmounted = made[slave].host.disk.clone().crash("kill")
        made.crash(slave, "disk")
        await made.start(slave)
        await trio.sleep(5)
        assert await made.send(master, b"1") == [OK]
        made.crash(master)
        made.crash(slave)
        made.world.host(f"broker-{slave}").disk = unmounted
        await made.start(slave)
        await trio.sleep(2 * COMPARE_S)
        await made.start(master)
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
@both_modes
async def test_a_longer_log_that_begins_later_makes_no_consumer_skip(autojump_clock, mode, seed):
    async with group(mode, seed=seed, ha_max_time_slave_not_catchup=5000, **SMALL) as made:
        master, short, complete = await whole(made)
        assert await made.send(master, b"old", *FILLER) == [OK] * 13
        await trio.sleep(10)
        made[short].store.log.drop_first()
        made.cut(master, f"broker-{complete}")
        with trio.move_on_after(1.5):
            await made.send(master, b"new")
        made.crash(master)
        assert await made.master() == complete
        assert (await made.read(complete))[0] == b"old"


@pytest.mark.slow
@both_modes
async def test_a_master_hands_over_when_the_older_records_return_unless_an_operator_chose_it(autojump_clock, mode, seed):
    async with group(mode, seed=seed, **SMALL) as made, made.lab.connect() as mq:
        old, *short = await whole(made)
        assert await made.send(old, *FILLER) == [OK] * 12
        await trio.sleep(10)
        for name in short:
            made[name].store.log.drop_first()
        made.crash(old)
        await made.master()
        await made.start(old)
        await until(lambda: masters(made) == [old], 10)
        await trio.sleep(2)
        await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(short[0]))
        await trio.sleep(10)
        assert masters(made) == [short[0]]


@pytest.mark.slow
@both_modes
async def test_retention_at_the_master_causes_no_election(autojump_clock, mode, seed):
    async with group(mode, seed=seed, **SMALL) as made:
        master, slave, _ = await whole(made)
        assert await made.send(master, *FILLER) == [OK] * 12
        assignment = made[master].failover.assignment
        await expire(made[master])
        assert made[slave].store.min_phy < made[master].store.min_phy
        await trio.sleep(10)
        assert made[master].failover.assignment is assignment
