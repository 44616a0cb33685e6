"""Copied and emptied stores, stale epochs, a controller that is out of reach, wrong clocks, and crashes in a row."""

from __future__ import annotations

import attrs
import pytest
import trio

from simulated.controller.rig import start_controller
from simulated.failover.group import MODES, OK, Group, group, until
from simulated.failover.judged import CONTROLLER, VOTE, holds
from simulated.failover.stories import new_master, part, roles
from trmq.broker.membership.failover.broker_id import PATH as ID_PATH
from trmq.broker.service import Broker
from trmq.errors import ConfigError
from trmq.runtime.durable_file import replace_file
from trmq.sim.world import SimHost
from trmq_lab.features.play import Run
from trmq_lab.testbed import nodes

HOUR_MS = 3_600_000
CRASHES = 8


async def whole(made: Group) -> str:
    """The master, when the controller has all brokers in the set."""
    master = await made.master()
    await until(lambda: len(made[master].failover.assignment.rule.members) == len(made.names), 2)
    return master


@pytest.mark.slow
async def test_a_store_that_has_nothing_but_its_id_is_not_elected(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        master = await whole(made)
        (slave,) = made.others(master)
        assert await made.send(master, b"1") == [OK]
        identity = made[slave].host.disk.peek(ID_PATH)
        made.cut(master)
        made.crash(master)
        made.crash(slave, "disk")
        await replace_file(made.world.host(f"broker-{slave}").disk, ID_PATH, identity)
        await made.start(slave)
        await trio.sleep(3)
        assert made[slave].is_slave
        made.world.net.heal()
        await made.start(master)
        await made.settled()
        assert await made.read(slave) == [b"1"]


@pytest.mark.slow
async def test_a_claim_that_a_kill_has_left_does_not_bring_the_place_in_the_set_back(autojump_clock):
    """`trmq store resync` removes the id, so that a store without a log is not elected."""
    async with group("controller", 2) as made:
        await whole(made)
        made.crash("1")
        host = made.world.host("broker-1")
        made.forget("1", ID_PATH)
        host.disk.latency = 0.05
        made.lab.nursery.start_soon(made.start, "1")
        await until(lambda: host.disk.exists(ID_PATH), 5)
        host.crash("kill")
        await made.start("1")
        await whole(made)
        made.crash("0")
        made.crash("1")
        made.forget("1", ID_PATH)
        await made.start("1")
        await trio.sleep(5)
        assert made["1"].is_slave


async def test_a_copy_of_a_running_slave_does_not_follow_in_its_name(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        master = await whole(made)
        (slave,) = made.others(master)
        made.world.host("broker-copy").disk = made[slave].host.disk.clone().crash("kill")
        copy = await made.start("copy")
        assert await made.send(master, b"1") == [OK]
        await trio.sleep(1)
        assert (made[slave].round.replication.link_is_up, copy.round.replication.link_is_up) == (True, False)
        assert "if this data directory is a copy" in copy.failover.problem


@pytest.mark.slow
@pytest.mark.parametrize("of_master", [False, True], ids=["slave", "master"])
async def test_a_copy_of_a_running_broker_stops_before_it_can_get_the_id(autojump_clock, seed, of_master):
    async with group("controller", 2, seed) as made:
        master = await whole(made)
        original = made[master if of_master else made.others(master)[0]]
        copy = made.world.host("broker-copy")
        copy.disk = original.host.disk.clone().crash("kill")
        made.cut("copy", f"broker-{master}")
        with pytest.raises(ConfigError, match="if this data directory is a copy"), trio.fail_after(15):
            await Broker(copy, original.configured.config).run()


@pytest.mark.slow
async def test_brokers_that_move_while_the_controller_restarts_are_not_taken_for_copies(autojump_clock, seed):
    async with group("controller", 2, seed) as made, trio.open_nursery() as nursery:
        master = await whole(made)
        assert await made.send(master, b"1") == [OK]
        made.world.host("n0").crash()
        for name in made.names:
            made.world.host(f"broker-moved{name}").disk = made[name].host.disk.clone().crash("kill")
            made.crash(name)
        await start_controller(made.world, made.lab.nursery)
        made.names[:] = [f"moved{name}" for name in made.names]
        for name in made.names:
            nursery.start_soon(made.start, name)
        await trio.sleep(20)
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
async def test_a_broker_does_not_serve_an_epoch_that_its_copy_has_won(autojump_clock, seed):
    async def take_the_id_and_win() -> None:
        await trio.sleep(3)
        made.world.host("broker-copy").disk = host.disk.clone().crash("kill")
        made.cut(slave)
        await made.send(master, b"1")
        await trio.sleep(3)
        await made.start("copy")
        await made.master(within=30)
        await trio.sleep(2)
        made.crash(master)
        await until(lambda: not made["copy"].is_slave, 5)
        made.world.net.heal()

    async with group("controller", 2, seed) as made, trio.open_nursery() as nursery:
        (slave,) = made.others(master := await whole(made))
        config = made[slave].configured.config
        made.crash(slave)
        host = made.world.host(f"broker-{slave}")
        nursery.start_soon(take_the_id_and_win)
        with pytest.raises(ConfigError, match="copy of the other"), trio.fail_after(60):
            await Broker(host, config).run()


@pytest.mark.slow
async def test_a_controller_with_an_old_copy_of_its_log_brings_back_no_old_epoch(autojump_clock, seed):
    async with group("controller", 2, seed) as made:
        old = await whole(made)
        backup = made.world.host("n0").disk.clone().crash("kill")
        made.crash(old)
        await made.start(old)
        new = await made.master(but=old)
        assert await made.send(new, b"1") == [OK]
        made.world.host("n0").crash()
        made.world.host("n0").disk = backup
        await start_controller(made.world, made.lab.nursery)
        await trio.sleep(3)
        await made.settled()
        master = await made.master()
        assert made[master].failover.serving.epoch > 1
        assert await made.send(master, b"2") == [OK]
        assert await made.read(master) == [b"1", b"2"]


@pytest.mark.slow
async def test_a_master_that_reaches_its_slaves_but_not_the_controller_is_replaced(autojump_clock, seed):
    async with group("controller", seed=seed) as made:
        old = await whole(made)
        made.cut(old, "n0")
        await trio.sleep(1)
        assert await made.send(old, b"1") == [OK]
        new = await made.master(but=old, within=2)
        assert await made.send(new, b"2") == [OK]
        assert await made.send(old, b"3") != [OK]
        assert await made.read(new) == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_clocks_that_jump_by_an_hour_cause_no_election_and_delay_none(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made:
        old = await made.master()
        epoch = made[old].failover.serving.epoch
        for number, host in enumerate(made.world.hosts.values()):
            host.clock.skew_ms = HOUR_MS if (number + seed) % 2 else -HOUR_MS
        await trio.sleep(2.5)
        assert (await made.send(old, b"1"), made[old].failover.serving.epoch) == ([OK], epoch)
        made.crash(old)
        assert await made.send(await made.master(within=0.5), b"2") == [OK]


@pytest.mark.slow
def test_without_a_majority_of_the_controllers_the_master_serves_but_is_not_replaced() -> None:
    async def story(run: Run) -> None:
        servers, old = run.servers, roles(run)[0]
        for name in ("c0", "c1"):
            servers.crash(name)
        await trio.sleep(2.2)
        assert await run.clients.send(old)
        servers.crash(old)
        assert not await nodes.until(servers.masters, 2.5)
        servers.start("c0")
        assert await nodes.until(servers.masters, 6)

    holds(attrs.evolve(CONTROLLER, controllers=3, brokers=2), story)


@pytest.mark.slow
@pytest.mark.parametrize("plan", [VOTE, attrs.evolve(CONTROLLER, brokers=2)], ids=MODES)
def test_a_former_master_crashes_again_and_again_while_it_recovers_and_truncates(plan) -> None:
    """Each life is a few disk calls longer than the last, until one is long enough."""

    async def story(run: Run) -> None:
        servers, clients, old = run.servers, run.clients, roles(run)[0]
        await clients.send(old)
        run.faults.cut(old)
        servers.nursery.start_soon(clients.send, old)
        await trio.sleep(0.05)
        part(run, old)
        servers.crash(old, "power")
        new = await new_master(run, old)
        await trio.sleep(0.2)
        assert await clients.send(new)
        servers.world.net.heal()
        crashes = dict.fromkeys(("a recovery", "a truncation"), 0)

        def light_fuse(moment: str, node: str) -> None:
            if node == old and crashes.get(moment, CRASHES) < CRASHES and (moment == "a recovery" or not host().disk.fuse):
                crashes[moment] += 1
                host().disk.fuse, host().disk.on_death = 2 * crashes[moment], died

        def host() -> SimHost:
            return servers.world.hosts[old]

        def died() -> None:
            if not host().dead:
                host().dead = True
                servers.nursery.start_soon(crash)

        async def crash() -> None:
            servers.crash(old, "power", down_s=0.0)

        servers.on_moment = light_fuse
        servers.start(old)
        await trio.sleep(1.5)
        assert min(crashes.values()) >= 3

    holds(attrs.evolve(plan, sync_flush=True), story)
