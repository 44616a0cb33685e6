"""A group under a controller: the SyncStateSet, ids, and a controller that is away."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio

from simulated.controller.rig import start_controller
from simulated.failover.group import OK, Group, group, until
from trmq.broker.membership.failover.roles import ElectedRoles
from trmq.broker.service import Broker
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, ConnectionLost
from trmq.wire.codes import ResponseCode


def waits_for(made: Group, master: str) -> int:
    return made[master].round.replication.policy.size() - 1


async def test_sends_go_on_without_a_silent_slave_and_wait_for_it_again_when_it_is_back(autojump_clock, seed):
    async with group("controller", seed=seed) as made:
        master = await made.master()
        await until(lambda: waits_for(made, master) == 2, 2)
        slave = made[made.others(master)[0]]
        slave.host.pause()
        assert await made.send(master, b"1") == [OK]
        assert waits_for(made, master) == 1
        slave.host.resume()
        await until(lambda: waits_for(made, master) == 2, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("least", "code"), [(1, ResponseCode.SLAVE_NOT_AVAILABLE), (2, ResponseCode.SYSTEM_ERROR)])
async def test_a_master_that_is_alone_in_its_set_never_says_send_ok(autojump_clock, seed, least, code):
    async with group("controller", 2, seed, min_in_sync_replicas=least) as made:
        master = await made.master()
        made.cut(master, f"broker-{made.others(master)[0]}")
        await made.send(master, b"the slave lacks this")
        await until(lambda: waits_for(made, master) == 0, 3)
        assert await made.send(master, b"alone") == [code]
        assert (b"alone" in made.log(master)) == (least == 1)


async def test_the_copy_of_a_slave_that_cannot_be_elected_brings_no_send_ok(autojump_clock, seed):
    """After a power cut the master would be elected again, and the slave would truncate the message."""
    async with group("controller", 2, seed) as made:
        master = await made.master()
        (slave,) = made.others(master)
        made.cut(slave)
        await made.send(master, b"1")
        await trio.sleep(1)
        made.world.net.heal(f"broker-{master}", f"broker-{slave}")
        await until(lambda: waits_for(made, master) == 1, 10)
        assert await made.send(master, b"2") == [ResponseCode.SLAVE_NOT_AVAILABLE]


async def test_a_slave_outside_the_set_is_not_elected(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        master = await made.master()
        (slave,) = made.others(master)
        made.cut(master, f"broker-{slave}")
        await made.send(master, b"1", b"2")
        made.crash(master)
        made.world.net.heal()
        await trio.sleep(5)
        assert made[slave].is_slave
        await made.start(master)
        await made.settled()
        assert await made.read(slave) == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["falls silent", "has a full disk"])
async def test_a_winner_that_never_serves_is_replaced_by_the_former_master(autojump_clock, seed, fault):
    async with group("controller", 2, seed) as made:
        master = await made.master()
        (slave,) = made.others(master)
        assert await made.send(master, b"1") == [OK]
        await trio.sleep(0.1)
        if fault == "falls silent":
            made.cut(slave)
        else:
            made[slave].host.disk.inodes = 0
        made.crash(master)
        await trio.sleep(0.1)
        await made.start(master)
        await until(lambda: not made[master].is_slave, 3)
        assert await made.send(master, b"2") == [ResponseCode.SLAVE_NOT_AVAILABLE]
        assert await made.read(master) == [b"1", b"2"]


@pytest.mark.slow
async def test_a_winner_whose_disk_hangs_is_replaced(autojump_clock, seed):
    async with group("controller", seed=seed) as made:
        old = await made.master()
        await until(lambda: waits_for(made, old) == 2, 2)
        hung, sound = made.others(old)
        await trio.sleep(0.1)
        made[hung].host.disk.latency = 1000
        made.crash(old)
        await until(lambda: made[hung].failover.assignment.rule is not None, 1)
        await until(lambda: not made[sound].is_slave, 7)
        made.crash(hung)


@pytest.mark.slow
async def test_brokers_whose_promotions_all_take_long_get_a_master(autojump_clock, monkeypatch):
    async def slowly(roles: ElectedRoles) -> None:
        await trio.sleep(7)

    async with group("controller") as made:
        old = await made.master()
        await until(lambda: waits_for(made, old) == 2, 2)
        monkeypatch.setattr(ElectedRoles, "fit_tables", slowly)
        made.crash(old)
        await until(
            lambda: any(made[name].failover.assignment.rule and made[name].round.replication.master for name in made.others(old)), 60
        )


@pytest.mark.slow
@pytest.mark.parametrize(("size", "late_s", "stays"), [(3, 4, True), (3, 7, False), (4, 1, True), (4, 2.5, False)])
async def test_a_new_master_waits_for_a_live_member_and_longer_for_its_last_one(autojump_clock, seed, size, late_s, stays):
    async with group("controller", size, seed, start=False) as made:
        for name in made.names:
            await made.start(name, broker_election_priority=int(name))
        await until(lambda: waits_for(made, "0") == size - 1, 2)
        assert await made.send("0", b"0") == [OK]
        await trio.sleep(1)
        made.cut("1", "broker-2")
        made.crash("0")
        await until(lambda: not made["1"].is_slave, 1)
        await trio.sleep(late_s)
        assert (made["2"].failover.own_id in made["1"].failover.assignment.rule.members) == stays
        made.world.net.heal()
        if stays:
            assert await made.send("1", b"1") == [OK]


async def test_without_the_controller_sends_go_on_until_a_slave_fails(autojump_clock, seed):
    async with group("controller", seed=seed) as made:
        master = await made.master()
        await until(lambda: waits_for(made, master) == 2, 2)
        await trio.sleep(0.1)
        made.world.host("n0").crash()
        await trio.sleep(3)
        assert await made.send(master, b"1") == [OK]
        made.crash(made.others(master)[0])
        await trio.sleep(0.1)
        assert await made.send(master, b"2") == [ResponseCode.SERVICE_NOT_AVAILABLE]


async def test_a_learner_copies_but_is_neither_waited_for_nor_elected(autojump_clock, seed):
    async with group("controller", 1, seed) as made:
        await made.start("1", async_learner=True)
        await made.send("0", b"1")
        await made.settled()
        assert waits_for(made, "0") == 0
        made.crash("0")
        await trio.sleep(3)
        assert made["1"].is_slave
        assert await made.read("1") == [b"1"]


async def test_a_member_that_returns_as_a_learner_leaves_the_set(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        master = await made.master()
        (slave,) = made.others(master)
        made.cut(master, "n0")  # or the master would remove it during the restart
        made.crash(slave)
        made.lab.nursery.start_soon(partial(made.start, slave, async_learner=True))
        await trio.sleep(0.3)
        made.world.net.heal()
        await until(lambda: waits_for(made, master) == 0, 3)
        assert not made[master].is_slave


def test_a_broker_that_skips_the_old_log_must_be_a_learner():
    keys = {"enable_controller_mode": True, "controller_addr": "n0:9878", "sync_from_last_file": True}
    assert "must not be elected" in BrokerConfig(**keys).role_problem
    assert BrokerConfig(**keys, async_learner=True).role_problem is None


async def test_a_copy_of_the_masters_store_does_not_start(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        master = await made.master()
        copy = made.world.host("broker-copy")
        copy.disk = made[master].host.disk.clone().crash("kill")
        config: BrokerConfig = made[master].configured.config
        with pytest.raises(ConfigError, match="this data directory is a copy"), trio.fail_after(5):
            await Broker(copy, config).run()
        assert await made.send(master, b"1") == [OK]


@pytest.mark.slow
async def test_the_controller_elects_the_slave_that_an_operator_names(autojump_clock, seed):
    async with group("controller", seed=seed) as made, made.lab.connect() as mq:
        master = await made.master()
        await until(lambda: waits_for(made, master) == 2, 2)
        await trio.sleep(0.1)
        slave = made.others(master)[1]
        await mq.admin.elections.elect(made.lab.address(slave))
        assert await made.master(but=master) == slave


@pytest.mark.slow
@pytest.mark.parametrize("favourite", ["1", "2"])
async def test_the_priority_of_a_broker_decides_between_equal_logs(autojump_clock, favourite):
    async with group("controller", start=False) as made:
        for name in made.names:
            await made.start(name, broker_election_priority=1 if name == favourite else 2)
            await trio.sleep(0.5)
        await until(lambda: len(made["0"].failover.assignment.rule.members) == 3, 2)
        made.crash("0")
        assert await made.master(but="0") == favourite


async def test_the_key_for_unclean_elections_lets_a_broker_outside_the_set_win(autojump_clock):
    async with group("controller", 2, start=False) as made:
        made.controller = await start_controller(made.world, made.lab.nursery, "n1", enable_elect_unclean_master=True)
        await made.start("0")
        await until(lambda: not made["0"].is_slave, 2)
        made.crash("0")
        await made.start("1")
        await until(lambda: not made["1"].is_slave, 3)


@pytest.mark.slow
async def test_a_master_without_room_is_replaced_by_a_member_that_has_some(autojump_clock, seed):
    async with group("controller", seed=seed, clean_resource_interval=500) as made:
        old = await made.master()
        await until(lambda: waits_for(made, old) == 2, 2)
        assert await made.send(old, b"1") == [OK]
        epoch, roomy = made[old].failover.assignment.epoch, made.others(old)[1]
        for name in made.names:
            made[name].host.disk.usage = lambda folder: 0.92
        await trio.sleep(5)
        assert made[old].failover.assignment.epoch == epoch
        made[roomy].host.disk.usage = lambda folder: 0.1
        await until(lambda: not made[roomy].is_slave, 5)
        assert await made.send(await made.master(), b"2") == [OK]
        assert await made.read(roomy) == [b"1", b"2"]


@pytest.mark.slow
async def test_a_member_that_cannot_serve_leaves_the_role_to_a_master_without_room(autojump_clock):
    async with group("controller", 2, clean_resource_interval=500) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        await trio.sleep(1)
        epoch = made[old].failover.assignment.epoch
        made[made.others(old)[0]].host.disk.inodes = 0
        made[old].host.disk.usage = lambda folder: 0.92
        await trio.sleep(15)
        assert made[old].failover.assignment.epoch <= epoch + 2
        assert await made.read(old) == [b"1"]


async def test_a_master_with_very_slow_links_is_replaced_although_its_heartbeats_arrive(autojump_clock):
    """Each round trip takes longer than a send waits for its slaves. The delay is too short to look like a gap in the heartbeats."""

    async def send(client):
        with suppress(ConnectionLost):  # the former master closes it when it changes its role
            await client.send()

    async def keep_sending():
        client = await lab.client(slow)
        while True:
            nursery.start_soon(send, client)
            await trio.sleep(0.5)

    async with group("controller") as lab, trio.open_nursery() as nursery:
        slow = await lab.master()
        await lab.settled()
        lab.world.net.delay = lambda *link: 1.6 if f"broker-{slow}" in link and {"client", "names"}.isdisjoint(link) else 0.0
        nursery.start_soon(keep_sending)
        successor = await lab.master(but=slow, within=20)
        await until(lambda: len(lab[successor].failover.serving.rule.members) == 2, 10)
        assert await lab.send(successor, b"in time") == [OK]
        nursery.cancel_scope.cancel()
