"""The moves of docs/tasks/change-mode.md between Raft mode and a controller. `test_both_modes.py` has those of master-slave mode."""

from __future__ import annotations

import pytest
import trio

from simulated.controller.rig import start_controller
from simulated.failover.group import MODES, OK, Group, group
from simulated.failover.steps import FILLER, SMALL, begin_with_the_last_file, move, stop_all
from trmq.raft.election import COMPARE_S


async def fail_over(made: Group, old: str) -> str:
    await made.settled()
    made.crash(old)
    await made.master()
    await made.start(old)
    await made.settled()
    return await made.master()


@pytest.mark.slow
@pytest.mark.parametrize("modes", ["vote controller vote", "controller vote controller"])
async def test_a_group_moves_to_the_other_election_and_back(autojump_clock, modes, seed):
    """On the way back, the controller's state is older than the logs."""
    first, *later = modes.split()
    async with group(first, seed=seed) as made:
        master, sent, epochs = await made.master(), [], []
        for mode in (None, *later):
            master = await move(made, master, mode) if mode else master
            for fails in (True, False):
                sent.append(b"%d" % len(sent))
                assert await made.send(master, sent[-1]) == [OK]
                epochs.append(made[master].failover.assignment.epoch)
                master = await fail_over(made, master) if fails else master
            await made.settled()
            assert [await made.read(name) for name in made.names] == [sent] * 3
        assert epochs == sorted(set(epochs))


@pytest.mark.slow
async def test_a_vote_from_before_the_move_does_not_let_two_short_logs_win(autojump_clock, seed):
    """Under a controller, one broker may be the only one with a committed record. So the first vote afterwards needs all voters."""
    async with group("vote", seed=seed, in_sync_replicas=1) as made:
        master = await move(made, await made.master(), "controller")
        await made.settled()
        for name in made.others(master):
            made.crash(name)
        await trio.sleep(4)
        assert await made.send(master, b"alone") == [OK]
        made[master].stop()
        await trio.sleep(4)
        made.crash(master)
        made.mode = "vote"
        for name in (*made.others(master), master):
            await trio.sleep(3)
            await made.start(name)
        await made.settled()
        assert [await made.read(name) for name in made.names] == [[b"alone"]] * 3


async def test_a_last_master_that_starts_too_late_keeps_its_log_and_says_why(autojump_clock, caplog):
    """The problem begins in the first moments after the election, when a slave logs nothing."""
    async with group("controller", 2, start=False) as made:
        await made.lab.start_broker("0", broker_name="a")
        assert await made.send("0", b"1") == [OK]
        made.crash("0")
        await made.start("1")
        async with made.lab.connect() as mq:
            await mq.admin.elections.elect(made.lab.address("1"))
        await made.start("0")
        await trio.sleep(5)
        assert made.log("0")
        assert "make this slave the master (stop the other brokers, then remove their ids with `trmq ha forget`" in caplog.text


async def leave_one_behind(made: Group) -> tuple[str, str]:
    """The stopped group gets a controller that knows nothing. Returns the last master, and a broker that lacks its epoch and a message."""
    short = made.others(first := await made.master())[0]
    assert await made.send(first, b"1") == [OK]
    await made.settled()
    made.crash(short)
    made.crash(first)
    await made.start(first)
    master = await made.master()
    assert await made.send(master, b"2") == [OK]
    await trio.sleep(1)
    for name in made.others(short):
        made.crash(name)
    for name in made.names:
        made.forget(name, "brokerIdentity")
    made.mode, made.controller = "controller", await start_controller(made.world, made.lab.nursery, "n1")
    return master, short


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["vote", "controller"])
@pytest.mark.parametrize("second", ["nobody", "empty"])
async def test_a_new_controller_does_not_elect_the_shorter_log_that_starts_first(autojump_clock, mode, second, seed):
    async with group(mode, seed=seed) as made:
        master, short = await leave_one_behind(made)
        await made.start(short)
        if second == "empty":
            await made.start("empty")
        await trio.sleep(60)
        assert "trmq ha elect" in made[short].failover.problem
        await made.start(master)
        assert await made.read(await made.master(within=COMPARE_S + 10)) == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_slaves_that_began_with_the_last_file_copy_the_whole_log_before_they_can_win(autojump_clock, caplog, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await begin_with_the_last_file(made)
        assert await move(made, "0", mode) == "0"
        await trio.sleep(10)
        made.crash("0")
        assert (await made.read(await made.master()))[:1] == [b"old"]
        assert "another slave has all records of this broker: this broker drops its log" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_slaves_without_room_for_the_older_records_follow_with_the_log_they_have(autojump_clock, caplog, mode, seed):
    async with group(mode, seed=seed, start=False, **SMALL) as made:
        await begin_with_the_last_file(made)
        await made.send("0", *FILLER * 8)
        await trio.sleep(2)
        for name in "12":
            made[name].host.disk.capacity = int(made[name].host.disk.used / 0.8)
        assert await move(made, "0", mode) == "0"
        assert await made.send("0", b"new") == [OK]
        await trio.sleep(30)
        assert (made["1"].store.min_phy > 0, made["2"].store.min_phy > 0, "this broker's disk has room" in caplog.text) == (
            True,
            True,
            True,
        )


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["vote", "controller"])
async def test_a_log_that_comes_too_late_for_a_new_controller_is_not_truncated(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made, made.lab.connect() as mq:
        master, short = await leave_one_behind(made)
        await made.start(short)
        await mq.admin.elections.elect(made.lab.address(short))
        await made.start(master)
        made.crash(master)
        await made.start(master)
        await trio.sleep(10)
        assert "make this slave the master" in made[master].round.replication.slave.problem
        made.crash(short)
        await trio.sleep(1)
        await mq.admin.elections.forget([made.controller], "DefaultCluster", "a", 1)
        await mq.admin.elections.elect(made.lab.address(master))
        await trio.sleep(1)
        assert await made.read(master) == [b"1", b"2"]


@pytest.mark.slow
async def test_a_store_from_an_earlier_vote_does_not_remove_what_a_manual_master_wrote(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        master = await made.master()
        await stop_all(made, master)
        await made.lab.start_broker(master, broker_name="a")
        assert await made.send(master, b"by hand") == [OK]
        made.crash(master)
        for name in made.names:
            await made.start(name)
        await trio.sleep(3)
        assert b"by hand" in made.log(master)
        assert "written without elections" in made[master].round.replication.slave.problem
