"""Retention on a disk that is too full: timers are copied first."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.disk.filling import SMALL, add_files, fill
from simulated.broker.harness import running
from simulated.broker.pair import pair
from simulated.broker.timed import after, later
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


async def test_timers_without_room_for_their_copies_keep_their_file(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lab.client()
        await later(client, 200, b"first".ljust(9000))
        await add_files(client, 30)
        await fill(lab, 1.0)
        await trio.sleep(150)
        assert lab.broker.store.min_phy == 0
        lab.disk.capacity += 30_000
        assert [body[:5] for body in await after(lab.broker, 100)] == [b"first"]
        assert lab.broker.store.min_phy


async def test_a_log_full_of_timers_is_not_copied_round_and_round(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lab.client()
        for _ in range(60):
            await later(client, 5000, bytes(20_000))
        await fill(lab, 0.87)
        await trio.sleep(300)
        assert lab.broker.opened.timers.outlet.rolled < 10
