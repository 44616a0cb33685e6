"""Each grey fault in each mode, and the reserves for a change of the role."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from simulated.broker.pair import pair, put
from simulated.failover.grey_stories import GREY, MANUAL, PLANS, of_a_manual_master, of_all, of_the_master, played
from simulated.failover.group import MODES, OK, group, until
from trmq.metrics.broker.replication import UNFIT, replication_points
from trmq.sim import world
from trmq_specs.clause import Verdict

pytestmark = pytest.mark.slow


def cases(**usual):
    """The other kinds run with the long profile."""
    return [pytest.param(mode, kind, marks=[] if kind in usual[mode].split() else pytest.mark.long) for mode in PLANS for kind in GREY]


def holds(plan, story, *clauses):
    verdict = Verdict().judge(played(plan, story), clauses)
    assert verdict.violations[:3] == []
    assert set(verdict.witnesses) == set(clauses)


@pytest.mark.parametrize(("mode", "kind"), cases(vote="names descriptors flush read", controller="write save hang"))
def test_a_sick_master_gives_way_and_the_status_says_why(mode, kind):
    holds(PLANS[mode], partial(of_the_master, kind), "P-HEAL-9", "P-HEAL-12")


@pytest.mark.parametrize(("mode", "kind"), cases(vote="flush", controller="hang"))
def test_a_fault_of_all_moves_nothing(mode, kind):
    holds(PLANS[mode], partial(of_all, kind), "P-HEAL-10")


def test_a_name_server_that_returns_after_long_moves_nothing():
    holds(PLANS["controller"], partial(of_all, "names", seconds=60), "P-HEAL-10")


async def test_a_master_whose_name_server_falls_silent_hands_over_long_before_its_route_expires(autojump_clock):
    async with group("controller") as made:
        old = await made.master()
        await made.settled()
        made.cut(old, "names")
        await made.master(but=old, within=37)


async def test_a_master_whose_vote_is_needed_keeps_its_role_without_descriptors(autojump_clock):
    async with group("vote") as made:
        master = await made.master()
        rule = made[master].failover.serving.rule
        await made.settled()
        made.crash(made.others(master)[0])
        made[master].host.exhaust_sockets(exhausted=True)
        await trio.sleep(8)
        assert not rule.over


@pytest.mark.parametrize("kind", ["names", "descriptors", "flush", "write", "hang"])
def test_the_status_of_a_manual_group_says_why(kind):
    holds(MANUAL, partial(of_a_manual_master, kind), "P-HEAL-12")


@pytest.mark.parametrize(("size", "members"), [(3, 2), (2, 2)])
async def test_a_slow_slave_is_outside_the_set_unless_it_is_needed(autojump_clock, size, members):
    async with group("controller", size, flush_disk_type="SYNC_FLUSH") as made:
        master = await made.master()
        await made.settled()
        slave, rule = made[made.others(master)[0]], made[master].failover.serving.rule
        assert await made.send(master, b"the first file needs more syncs") == [OK]
        slave.host.disk.latency = 0.7
        assert await made.send(master, *[b"x"] * 16) == [OK] * 16
        assert len(rule.members) == members
        points = replication_points(slave.config, slave.failover, slave.opened.fitness, slave.round.replication, slave.opened.store_service)
        assert (UNFIT, ("slow_flush",), 1) in points
        slave.host.disk.latency = 0
        await until(lambda: len(rule.members) == size, 15)


@pytest.mark.parametrize("reserved", [world.RESERVED_FILES, 0])
async def test_a_promotion_without_a_free_descriptor_uses_the_reserve_or_waits(autojump_clock, monkeypatch, reserved):
    monkeypatch.setattr(world, "RESERVED_FILES", reserved)
    async with pair() as two:
        await put(await two.client())
        two.lab.crash("a")
        slave = two.lab.brokers["a1"]
        slave.host.disk.handles = slave.host.disk.handles_open
        with trio.move_on_after(5) as waiting:
            await slave.change_role("ASYNC_MASTER")
        assert not (reserved and waiting.cancelled_caught)
        slave.host.disk.handles = None
        await until(lambda: slave.rounds.serving, 10)
        assert (await (await two.client("a1")).send("T")).code == OK


@pytest.mark.parametrize("mode", MODES)
async def test_full_disks_elect_with_their_reserves(autojump_clock, mode):
    async with group(mode) as made:
        old, disks = await made.master(), [made[name].host.disk for name in made.names]
        assert await made.send(old, b"1") == [OK]
        for disk in disks:
            disk.capacity = 1 << 30
        await trio.sleep(11)
        for disk in disks:
            disk.capacity = disk.used
        made.crash(old)
        assert await made.read(await made.master(within=15)) == [b"1"]
