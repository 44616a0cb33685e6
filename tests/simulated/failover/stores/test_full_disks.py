"""Retention in a group: the master decides where the log begins."""

from __future__ import annotations

import errno

import pytest
import trio

from simulated.broker.features import compacting
from simulated.broker.timed import later, messages
from simulated.failover.group import MODES, OK, Group, group, until
from trmq.broker.tables.log import change_reader
from trmq.runtime.durable_file import replace_file

SEGMENT = 1 << 16
BODY = bytes(20_000)

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("mode", MODES)]


def fill(made: Group, name: str, share: float) -> None:
    disk = made.world.host(f"broker-{name}").disk
    disk.capacity = int(disk.used / share)


async def with_backlog(made: Group, count: int = 15) -> tuple[str, str]:
    """The master and a slave."""
    master = await made.master()
    assert await made.send(master, *[BODY] * count) == [OK] * count
    await trio.sleep(12)
    return master, made.others(master)[0]


async def with_finished(made: Group, count: int = 15) -> tuple[str, str]:
    """Like `with_backlog`, but a consumer group has finished the messages."""
    master, slave = await with_backlog(made, count)
    client = await made.client(master)
    await client.pull("T")
    await client.commit("g", "T", 0, count)
    await trio.sleep(1)
    return master, slave


async def test_a_slave_with_a_nearly_full_disk_keeps_what_its_master_has(autojump_clock, mode):
    async with group(mode, mapped_file_size_commit_log=SEGMENT) as made:
        master, slave = await with_backlog(made)
        fill(made, slave, 0.88)
        await trio.sleep(30)
        made.crash(slave)
        await made.start(slave)  # retention begins before the slave knows a master
        await trio.sleep(30)
        assert made[slave].store.min_phy == 0
        made[slave].host.disk.capacity = None
        await trio.sleep(11)  # it takes no transfer before it has measured its disk again
        await made[master].failover.elector.transfer(made[slave].config.broker_id)
        assert await made.master(but=master) == slave
        assert len(messages(made[slave])) == 15


async def test_a_full_slave_stops_copying_says_so_and_goes_on_when_it_has_room(autojump_clock, mode, caplog):
    caplog.set_level("INFO", "trmq.replica")
    async with group(mode, mapped_file_size_commit_log=SEGMENT) as made:
        master, slave = await with_backlog(made, 120)
        end = made[slave].store.log.segments[-1].end
        fill(made, slave, 0.96)
        await made.send(master, *[BODY] * 8)
        caplog.clear()
        await trio.sleep(30)
        assert (made[slave].store.min_phy, made[slave].store.log.segments[-1].end) == (0, end)
        assert "has stopped copying" in made[slave].round.replication.report()["haProblem"]
        assert "following a" not in caplog.text.replace("not following a", ""), "it does not come and go"
        assert await made.send(master, b"x") == [OK]
        made[slave].host.disk.capacity = None
        await until(lambda: made[slave].store.max_phy == made[master].store.max_phy, 5)


async def test_a_slave_that_has_stopped_copying_still_deletes_what_its_master_has_deleted(autojump_clock, mode):
    async with group(mode, mapped_file_size_commit_log=SEGMENT) as made:
        master, slave = await with_backlog(made, 120)
        fill(made, slave, 0.96)
        await made.send(master, *[BODY] * 8)
        assert not made[slave].round.replication.link_is_up
        client = await made.client(master)
        await client.pull("T")
        await client.commit("g", "T", 0, 120)
        await trio.sleep(50)
        master = await made.master()
        assert 0 < made[slave].store.min_phy == made[master].store.min_phy
        assert made[slave].store.max_phy == made[master].store.max_phy


@pytest.mark.parametrize("share", [0.87, 0.97, 1.0])
async def test_equal_disks_that_fill_together_get_free_again(autojump_clock, mode, share):
    async with group(mode, mapped_file_size_commit_log=SEGMENT) as made:
        client = await made.client(await made.master())
        for _ in range(8):
            await later(client, 95, b"timer".ljust(5000))
        for name in made.names:  # a broker keeps its reserve of space only on a disk with a size
            made[name].host.disk.capacity = 1 << 30
        master, _ = await with_finished(made, 120)
        for name in made.names:
            fill(made, name, share)
        if share == 1:  # no voter can save a vote
            made.crash(master)
            await made.start(master)
        await trio.sleep(100 if share == 1 else 30)
        master = await made.master()
        for _ in range(6):
            assert await made.send(master, BODY) == [OK]
            await trio.sleep(10)
        assert all(0 < made[name].store.min_phy <= made[master].store.min_phy for name in made.names)
        assert sum(message.body.startswith(b"timer") for message in messages(made[master])) == 8


@pytest.mark.parametrize(("prepare", "start"), [(with_finished, SEGMENT), (with_backlog, 0)])
async def test_a_full_slave_without_a_master_deletes_one_finished_file_for_an_election(autojump_clock, mode, prepare, start):
    async with group(mode, mapped_file_size_commit_log=SEGMENT) as made:
        _, slave = await prepare(made)
        await trio.sleep(10)
        made.cut(slave)
        fill(made, slave, 1.0)
        await trio.sleep(50)
        assert made[slave].store.min_phy == 0
        await trio.sleep(100)
        assert made[slave].store.min_phy == start


@pytest.mark.parametrize("share", [0.92, 1.0])
async def test_a_master_whose_disk_fills_alone_with_a_backlog_hands_over(autojump_clock, mode, share, seed):
    async with group(mode, seed=seed, mapped_file_size_commit_log=SEGMENT) as made:
        old, _ = await with_backlog(made)
        fill(made, old, share)
        new = await made.master(but=old, within=15)
        await trio.sleep(100)
        assert [made[name].store.min_phy for name in made.others(old)] == [0, 0]
        assert await made.master() == new
        assert len(messages(made[new])) == 15


async def test_equal_disks_at_the_ratio_do_not_move_the_role_with_each_file(autojump_clock, mode):
    async with group(mode, mapped_file_size_commit_log=SEGMENT) as made:
        await with_finished(made, 120)
        for name in made.names:
            fill(made, name, 0.86)
        await trio.sleep(60)
        master = await made.master()
        epoch, start = made[master].failover.assignment.epoch, made[master].store.min_phy
        for _ in range(16):
            assert await made.send(master, BODY) == [OK]
            await trio.sleep(7)
        assert made[master].store.min_phy >= start + 3 * SEGMENT
        assert made[master].failover.assignment.epoch == epoch


async def test_full_disks_with_a_compaction_topic_elect_a_master_after_a_restart(autojump_clock, mode, seed):
    async with group(mode, seed=seed, mapped_file_size_commit_log=SEGMENT) as made:
        await compacting.create(client := await made.client(await made.master()))
        await compacting.send(client, "ab")
        await with_backlog(made)
        for name in made.names:
            made.crash(name)
            fill(made, name, 1.0)
        for name in made.names:
            await made.start(name)
        await trio.sleep(90)
        master = await made.master()
        assert await compacting.read(await made.client(master)) == "0a 1b"
        assert await made.send(master, b"x") == [OK]


async def test_a_position_that_found_no_room_skips_no_change_after_a_kill(autojump_clock, mode):
    async with group(mode) as made:
        master, slave = await with_backlog(made, 1)
        end = made[slave].store.max_phy
        made.crash(slave)
        disk = made.world.host(f"broker-{slave}").disk
        await replace_file(disk, change_reader.PATH, b"%d\n" % (end * 100))  # as after a truncation
        disk.fail("create", errno.ENOSPC, path=f"{change_reader.PATH}*", times=1000)
        await made.start(slave)
        await trio.sleep(3)
        disk.fail("create", errno.ENOSPC, path="config/*", times=1000)
        await compacting.create(await made.client(master))
        await trio.sleep(1)
        assert made[slave].store.max_phy > end
        for name in made.names:
            made.crash(name)
        assert change_reader._load((await made.start(slave)).host.disk) == end


async def test_a_master_whose_disk_fills_alone_deletes_finished_files_and_its_slaves_keep_theirs(autojump_clock, mode, seed):
    async with group(mode, seed=seed, mapped_file_size_commit_log=SEGMENT) as made:
        master, _ = await with_finished(made, 60)
        fill(made, master, 0.88)
        await trio.sleep(30)
        assert (await made.master(), made[master].store.min_phy > 0) == (master, True)
        assert [made[name].store.min_phy for name in made.others(master)] == [0, 0]
