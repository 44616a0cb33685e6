"""Retention on a disk that is too full: timers are copied first, and the operator learns what was deleted."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.disk.filling import SMALL, add_files, deletions, fill
from simulated.broker.harness import running
from simulated.broker.pair import pair
from simulated.broker.timed import RESTFUL, after, later
from trmq.sim.world import World


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.87, 0.92])
@pytest.mark.parametrize("files", [2, 6])
async def test_timers_are_copied_before_their_file_is_deleted(autojump_clock, files, share):
    """The disk passes all limits between two rounds. The power fails as soon as the file is gone."""
    async with running(world := World(7), flush_interval_commit_log=60_000, **SMALL) as lab:
        client = await lab.client()
        for _ in range(files):
            await later(client, 100)
            await add_files(client, 1)
        await lab.broker.opened.store_service.flush()
        await fill(lab, share)
        with trio.fail_after(10):
            while not lab.broker.store.min_phy:
                await trio.sleep(0.01)
        lab.disk.capacity = None
        world.host("broker").crash("power", kept="none")
    async with running(world, **SMALL) as lab:
        assert await after(lab.broker, 100) == [b"x"] * files


async def test_a_file_stays_until_a_slave_has_the_copies_of_its_timers(autojump_clock):
    async with pair(slave=SMALL, ha_housekeeping_interval=100_000, **SMALL) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await later(client, 1000)
        await add_files(client, 6)
        await trio.sleep(6)
        two.lab.world.host("broker-a1").pause()
        master.host.disk.capacity = int(master.host.disk.used / 0.86)
        await trio.sleep(80)
        two.lab.world.host("broker-a1").resume()
        assert (master.opened.timers.outlet.rolled, master.store.min_phy) == (1, 0)
        await trio.sleep(15)
        assert master.store.min_phy


async def test_timers_without_room_for_their_copies_hold_up_the_broker_only_for_a_while(autojump_clock, caplog):
    async with running(**SMALL) as lab:
        client = await lab.client()
        await later(client, 1000, bytes(9000))
        await add_files(client, 3)
        await later(client, 150, b"next file".ljust(9000))
        await add_files(client, 30)
        await fill(lab, 1.0)
        await trio.sleep(55)
        assert lab.broker.store.min_phy == 0
        assert [body[:9] for body in await after(lab.broker, 100)] == [b"next file"]
        assert (await (await lab.client()).send("Other")).code == 0
        assert "scheduled messages may have waited there" in deletions(caplog)[0]


async def test_a_forced_deletion_names_what_each_group_has_missed(autojump_clock, caplog):
    async with running(**SMALL) as lab:
        client, store = await lab.client(), lab.broker.store
        await add_files(client, 30, "T")
        for name, offset in ("slow", 1), ("fast", 90):
            await client.pull("T", consumer_group=name)
            await client.commit(name, "T", 0, offset)
        queue, missed_from = store.queue("T", 0), 1
        assert queue is not None
        for count in 1, 2:
            start = store.min_phy
            await fill(lab, 0.89)
            await trio.sleep(10)
            (said,) = deletions(caplog)[count - 1 :]
            assert f"from offset {start} to {store.min_phy}, {(store.min_phy - start) >> 16} of its files before they expired" in said
            assert f"not consumed: {queue.min_offset - missed_from} of topic T by group slow;" in said
            missed_from = queue.min_offset


@pytest.mark.parametrize(("offset", "warned"), [(2, True), (9, False)])
async def test_expired_messages_are_reported_only_if_they_were_not_consumed(autojump_clock, caplog, offset, warned):
    async with running(file_reserved_time=0, **RESTFUL, **SMALL) as lab:
        client = await lab.client()
        await add_files(client, 3, "T")
        await client.pull("T")
        await client.commit("g", "T", 0, offset)
        await trio.sleep(1)
        assert await lab.broker.opened.store_service.cleaner.expire(any_hour=True) == 2
        assert ["not consumed: 4 of topic T by group g; start the consumers" in said for said in deletions(caplog)] == [True] * warned
