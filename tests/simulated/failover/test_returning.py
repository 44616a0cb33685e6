"""A broker whose log the master cannot continue copies everything again, without an operator."""

from __future__ import annotations

import errno

import pytest
import trio

from simulated.broker.pair import NO_SLAVE, Pair, pair, put
from simulated.failover.group import MODES, OK, group, until
from simulated.failover.steps import FILLER, SEGMENT, SMALL, bodies, expire, outlive
from trmq.broker.service import Broker
from trmq.replica.standing import lost_tail


def is_copy(slave: Broker, master: Broker) -> bool:
    ends = [(one.store.min_phy, one.store.max_phy) for one in (slave, master)]
    return slave.round.replication.link_is_up and ends[0] == ends[1] and slave.lost_tail.former is None


def tails(broker: Broker) -> bytes:
    disk = broker.host.disk
    return b"".join(disk.peek(f"trmq/{name}") for name in disk.names("trmq") if name.startswith("tail-"))


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_broker_that_outlived_retention_keeps_its_id_and_counts_again(autojump_clock, mode, seed):
    async with group(mode, seed=seed, **SMALL) as made:
        master, away, other = await outlive(made)
        ids = {made[master].failover.own_id, made[other].failover.own_id}
        back = await made.start(away)
        await until(lambda: is_copy(back, made[master]), 10)
        assert (ids | {back.failover.own_id}, tails(back)) == ({1, 2, 3}, b"")
        await trio.sleep(2)
        made.crash(master)
        assert await made.send(await made.master(), b"later") == [OK]
        await trio.sleep(1)
        assert (await bodies(Pair(made.lab), away))[-2:] == [b"new", b"later"]


@pytest.mark.slow
async def test_it_keeps_its_vote_so_it_need_not_wait_for_a_destroyed_voter(autojump_clock, seed):
    async with group("vote", seed=seed, **SMALL) as made:
        master, away, other = await outlive(made)
        made.crash(other, "disk")
        await trio.sleep(3)
        await made.start(away)
        assert await made.master(within=30) == master
        assert await made.send(master, b"later") == [OK]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_it_is_not_elected_with_its_empty_log(autojump_clock, mode, seed):
    async with group(mode, seed=seed, **SMALL) as made:
        master, away, other = await outlive(made)
        dropping = trio.Event()
        made.world.host(f"broker-{away}").next_disk.on_call = lambda call: dropping.set() if call.path == "trmq/dropping" else None
        made.lab.nursery.start_soon(made.start, away)
        with trio.fail_after(10):
            await dropping.wait()
        made.crash(master)
        made.crash(other)
        await trio.sleep(10)
        assert (made[away].is_slave, made[away].store.max_phy, made[away].host.disk.exists(lost_tail.PATH)) == (True, 0, True)
        await made.start(other)
        assert await made.master(within=30) == other
        await until(lambda: is_copy(made[away], made[other]), 10)


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_former_master_saves_its_uncommitted_tail_first(autojump_clock, mode, seed):
    async with group(mode, seed=seed, **SMALL) as made:
        old = await made.master()
        await trio.sleep(2)
        assert await made.send(old, b"committed") == [OK]
        made.cut(old)
        with trio.move_on_after(0.2):
            await made.send(old, b"doubtful")
        made.crash(old)
        master = await made.master()
        made.world.net.heal()
        assert await made.send(master, *FILLER) == [OK] * 12
        await expire(made[master])
        back = await made.start(old)
        await until(lambda: is_copy(back, made[master]), 10)
        assert (b"doubtful" in tails(back), b"committed" in tails(back)) == (True, False)


@pytest.mark.slow
async def test_a_full_disk_only_delays_the_new_copy(autojump_clock, seed):
    async with group("vote", seed=seed, **SMALL) as made:
        master, away, _ = await outlive(made)
        made.world.host(f"broker-{away}").next_disk.fail("write", errno.ENOSPC, path=f"{lost_tail.PATH}*", times=3)
        back = await made.start(away)
        assert 0 < back.store.max_phy < SEGMENT
        await until(lambda: is_copy(back, made[master]), 20)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "stop"])
@pytest.mark.parametrize("short", [0, 1])
@pytest.mark.parametrize("mode", MODES)
async def test_a_broker_whose_log_begins_later_is_not_elected_while_another_can_be(autojump_clock, mode, short, how, seed):
    async with group(mode, seed=seed, **SMALL) as made:
        master = await made.master()
        await trio.sleep(2)
        assert await made.send(master, *FILLER) == [OK] * 12
        await trio.sleep(10)
        made[made.others(master)[short]].store.log.drop_first()
        await trio.sleep(1)
        made.crash(master) if how == "kill" else made[master].stop()
        assert await made.master(but=master) == made.others(master)[1 - short]


# --- without elections


async def outlive_master(two: Pair) -> None:
    client = await two.client()
    assert (await put(client, b"old")).code == OK
    two.lab.crash("a1")
    await trio.sleep(1)
    for body in FILLER:
        await put(client, body)
    await expire(two.lab.brokers["a"])


@pytest.mark.slow
async def test_a_slave_copies_again_at_once_if_its_own_master_has_deleted_what_it_needs(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        await outlive_master(two)
        slave = await two.slave(**SMALL)
        await until(lambda: is_copy(slave, two.lab.brokers["a"]), 10)
        assert (await put(await two.client())).code == OK


@pytest.mark.slow
async def test_a_slave_gives_up_a_log_that_it_cannot_compare_only_when_that_has_expired(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        await outlive_master(two)
        two.lab.brokers["a"].opened.identity.store_id = "as after a wipe"
        slave = await two.slave(file_reserved_time=1, **SMALL)
        await trio.sleep(10)
        assert await bodies(two, "a1") == [b"old"]
        assert "may have the only copy" in slave.round.replication.report()["haProblem"]
        two.lab.crash("a1")
        slave = await two.slave(file_reserved_time=0, **SMALL)
        await until(lambda: is_copy(slave, two.lab.brokers["a"]), 10)
        assert (await put(await two.client())).code == OK


async def test_a_slave_keeps_its_log_at_the_master_of_another_group(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        await outlive_master(two)
        address = f"{two.lab.world.host('broker-a').ip}:{two.lab.brokers['a'].address[1] + 1}"
        slave = await two.slave(broker_name="b", ha_master_address=address, file_reserved_time=0, **SMALL)
        await trio.sleep(10)
        assert "the slave's brokerName is b" in slave.round.replication.report()["haProblem"]
        assert await bodies(two, "a1") == [b"old"]


async def test_a_master_that_came_back_empty_follows_the_promoted_slave(autojump_clock):
    async with pair() as two:
        client = await two.client()
        assert [(await put(client, body)).code for body in (b"one", b"two")] == [OK, OK]
        two.lab.world.host("broker-a").crash("disk")
        emptied = await two.unwary_master()
        client = await two.client()
        assert (await put(client, b"meanwhile")).code == NO_SLAVE
        await client.heartbeat()
        await client.commit("g", "T", 0, 1)
        await emptied.change_role("SLAVE", 2)
        await two.lab.brokers["a1"].change_role("SYNC_MASTER")
        await until(lambda: is_copy(emptied, two.lab.brokers["a1"]), 10)
        assert (await put(await two.client("a1"), b"three")).code == OK
        await trio.sleep(1)
        assert await bodies(two, "a") == [b"one", b"two", b"three"]
        assert b"meanwhile" in tails(emptied)
        assert not emptied.offsets.query("g", "T", 0), "that offset belonged to the other log"


async def test_a_former_master_keeps_the_history_that_an_empty_master_lacks(autojump_clock):
    async with pair(slaves=0) as two:
        old = two.lab.brokers["a"]
        await put(await two.client(), b"history")
        await old.change_role("SLAVE", 2)
        await two.unwary_master("a1")
        await trio.sleep(10)
        assert await bodies(two, "a") == [b"history"]
        assert "make this slave the master" in old.round.replication.report()["haProblem"]
        await put(await two.client("a1"), bytes(1000))
        await trio.sleep(60)
        assert await bodies(two, "a") == [b"history"], "the other log is longer now, but younger"


async def test_a_slave_with_less_than_its_master_is_not_advised_to_take_over(autojump_clock):
    async with pair() as two:
        assert (await put(await two.client())).code == OK
        two.lab.world.host("broker-a").crash("disk")
        await two.unwary_master()
        await put(await two.client(), bytes(1000))
        await trio.sleep(30)
        problem = two.lab.brokers["a1"].round.replication.report()["haProblem"]
        assert ("trmq store resync" in problem, "make this slave the master" in problem) == (True, False)
