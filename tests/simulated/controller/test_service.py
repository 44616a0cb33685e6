"""Controllers on simulated hosts. All times are simulated."""

from __future__ import annotations

import pytest
import trio

from simulated.controller.rig import BEAT, TIMEOUT, controllers
from trmq.raft import node
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers import controller as headers

pytestmark = pytest.mark.slow

INFO = RequestCode.CONTROLLER_GET_REPLICA_INFO, headers.GetReplicaInfo("g")


@pytest.mark.parametrize("count", [1, 3])
async def test_a_killed_master_is_replaced_at_once_by_the_longest_log(autojump_clock, seed, count):
    async with controllers(seed, count) as rig:
        _, second, third = await rig.group()
        third.max_offset = 1 << 40
        await trio.sleep(2 * BEAT)
        rig.crash("b1")
        await trio.sleep(0.2)
        assert second.notices[-1][1:] == third.notices[-1][1:] == (3, 2)
        assert await rig.info() == (3, 2, [3])


async def test_a_silent_master_is_replaced_when_its_heartbeat_expires(autojump_clock, seed):
    async with controllers(seed) as rig:
        _, second = await rig.group(2)
        rig.crash("b1", "power")
        died = trio.current_time()
        await trio.sleep(10)
        time, master, _ = second.notices[-1]
        assert master == 2
        assert TIMEOUT - BEAT - 0.1 < time - died < TIMEOUT + 0.2


async def test_a_group_without_a_live_member_of_its_set_waits_for_one(autojump_clock, seed):
    async with controllers(seed) as rig:
        _, second, _ = await rig.group()
        rig.crash("b1")
        await trio.sleep(1)
        rig.crash("b2")
        await trio.sleep(30)
        assert await rig.info() == (None, 3, [2])
        await second.start()
        await trio.sleep(0.2)
        assert second.notices[-1][1:] == (2, 4)


async def test_a_master_that_restarts_within_its_timeout_does_not_keep_its_epoch(autojump_clock, seed):
    async with controllers(seed) as rig:
        first, _ = await rig.group(2)
        rig.crash("b1", "power")
        answer = (await first.start()).header(headers.RegisterToControllerResponse)
        assert (answer.master_broker_id, answer.master_epoch) == (2, 2)


@pytest.mark.parametrize("how", ["kill", "power"])
async def test_a_restarted_controller_keeps_its_state_and_the_master(autojump_clock, seed, how, monkeypatch):
    monkeypatch.setattr(node, "COMPACT_AFTER", 4)
    async with controllers(seed) as rig:
        await rig.group()
        rig.crash("n0", how)
        await trio.sleep(5)
        await rig.start("n0")
        await trio.sleep(15)
        rig.client.abandon("n0:9878")
        assert await rig.info() == (1, 1, [1, 2, 3])


async def test_a_paused_controller_does_not_blame_the_master(autojump_clock, seed):
    async with controllers(seed) as rig:
        await rig.group()
        rig.world.host("n0").pause()
        await trio.sleep(20)
        rig.world.host("n0").resume()
        await trio.sleep(5)
        assert await rig.info() == (1, 1, [1, 2, 3])


async def test_a_new_leader_gives_a_master_that_it_has_not_heard_a_whole_timeout(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        await rig.group()
        old = await rig.leader()
        for name in set(rig.names) - {old}:
            rig.world.net.cut("b1", name)
        await trio.sleep(5)
        rig.crash(old)
        await trio.sleep(TIMEOUT - 0.1)
        assert await rig.info() == (1, 1, [1, 2, 3])
        await trio.sleep(1)
        assert await rig.info() == (2, 2, [2])


async def test_a_master_that_dies_with_the_leader_is_replaced_without_a_timeout(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        _, second, _ = await rig.group()
        rig.crash(await rig.leader())
        rig.crash("b1")
        await trio.sleep(TIMEOUT / 2)
        assert second.notices[-1][1:] == (2, 2)


async def test_only_a_leader_with_a_majority_answers(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        await rig.group()
        leader = await rig.leader()
        one, other = sorted(set(rig.names) - {leader})
        assert (await rig.ask(*INFO, at=one)).code == ResponseCode.CONTROLLER_NOT_LEADER
        found = (await rig.ask(RequestCode.CONTROLLER_GET_METADATA_INFO, at=one)).header(headers.GetControllerMetadataResponse)
        assert (found.controller_leader_address, found.is_leader) == (f"{leader}:9878", False)
        rig.world.net.cut(leader, one)
        rig.world.net.cut(leader, other)
        assert (await rig.ask(*INFO, at=leader)).code == ResponseCode.CONTROLLER_NOT_LEADER


async def test_the_state_survives_the_loss_of_each_disk_in_turn(autojump_clock, seed, monkeypatch):
    monkeypatch.setattr(node, "COMPACT_AFTER", 4)
    async with controllers(seed, 3) as rig:
        await rig.group()
        for name in rig.names:
            rig.crash(name, "disk")
            await rig.start(name)
            await trio.sleep(5)
        assert [one.state.groups["g"].in_sync for one in rig.controllers.values()] == [(1, 2, 3)] * 3


async def test_a_leader_that_stops_in_order_hands_over(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        await rig.group(2)
        old = await rig.leader()
        await rig.controllers[old].node.resign()
        await trio.sleep(0.2)
        assert [name for name, one in rig.controllers.items() if one.node.raft.leading] not in ([], [old])


async def test_of_two_requests_for_one_id_only_one_succeeds(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        codes = []

        async def apply(check_code: str) -> None:
            codes.append((await rig.ask(RequestCode.CONTROLLER_APPLY_BROKER_ID, headers.ApplyBrokerId("c", "g", 1, check_code))).code)

        await rig.leader()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(apply, "a:1;0")
            nursery.start_soon(apply, "b:1;0")
        assert sorted(codes) == [0, ResponseCode.CONTROLLER_BROKER_ID_INVALID]


async def test_a_restarted_master_does_not_win_with_the_heartbeat_from_before_its_power_cut(autojump_clock, seed):
    async with controllers(seed) as rig:
        await rig.group(2)
        rig.crash("b2")
        await trio.sleep(0.1)
        rig.crash("b1", "power")
        await rig.ask(RequestCode.CONTROLLER_REGISTER_BROKER, headers.RegisterToController("c", "g", 1, "b1:1"))
        await trio.sleep(0.2)
        assert await rig.info() == (None, 2, [1, 2])


@pytest.mark.parametrize("write_s", [1.2, 3.0])
async def test_controllers_with_slow_disks_replace_a_master_and_keep_their_leader(autojump_clock, seed, write_s):
    async with controllers(seed, 3) as rig:
        await rig.group(2)
        for name in rig.names:
            rig.world.host(name).disk.latency = write_s
        rig.crash("b1")
        await trio.sleep(60)
        assert await rig.info() == (2, 2, [2])
        election = rig.controllers[await rig.leader()].node.raft.election
        term = election.term
        rig.crash("b2")  # causes one more write
        await trio.sleep(20)
        assert election.term == term


async def test_a_leader_whose_slow_disk_begins_to_hang_is_replaced(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        disk = rig.world.host(await rig.leader()).disk
        disk.latency = 0.3
        await rig.group(2)
        disk.latency = 60.0
        rig.crash("b1")
        await trio.sleep(15)
        assert await rig.info() == (2, 2, [2])


async def test_a_slow_write_of_long_ago_does_not_keep_a_hung_leader(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        await rig.group(2)
        disks = {name: rig.world.host(name).disk for name in rig.names}
        for disk in disks.values():
            disk.latency = 3.0
        rig.crash("b1")
        await trio.sleep(60)
        for disk in disks.values():
            disk.latency = 0.001
        await trio.sleep(130)
        hung = await rig.leader()
        disks[hung].latency = 60.0
        rig.crash("b2")  # causes one more write
        await trio.sleep(8)  # with a recent write of 3 s, heartbeats would go on for 9 s
        assert any(rig.controllers[name].node.raft.leading for name in rig.names if name != hung)
