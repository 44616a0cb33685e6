"""A power cut takes the newest durable mark. Damage above the older one looks like a torn write, but must cost a group no record."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import bodies
from simulated.broker.pair import members, pair, put
from simulated.failover.group import OK, group
from trmq.broker.service import Broker
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.durability.checkpoint import Checkpoints
from trmq.sim.disk import SimDisk

LOG = f"commitlog/{0:020d}"
SYNC = {"flush_disk_type": "SYNC_FLUSH"}


async def write_checksums_back(broker: Broker) -> None:
    """Do what the operating system may do at any time."""
    disk = broker.host.disk
    await disk.sync_all([disk.open(checksum_path(0))], [CHECKSUM_FOLDER])


def damage(disk: SimDisk, start: int, end: int, how: str) -> None:
    """Damage the records between these log offsets, at a broker that has crashed."""
    assert Checkpoints(disk).marks.flushed <= start
    if how == "zeros":
        disk.open(LOG).write_at(start, bytes(end - start))
    else:
        disk.flip(LOG, start + {"header": 10, "body": 89}[how])


@pytest.mark.parametrize("how", ["body", "zeros"])
async def test_after_a_power_cut_a_voter_with_a_damaged_last_record_elects_nobody_who_lacks_it(autojump_clock, how):
    async with group("vote", **SYNC) as made:
        master = await made.master()
        holder, behind = made.others(master)
        await trio.sleep(10)
        made.crash(behind)
        assert await made.send(master, b"first") == [OK]
        broker = made[master]
        start = broker.store.max_phy
        assert await made.send(master, b"last") == [OK]
        end = broker.store.max_phy
        await write_checksums_back(broker)
        made.crash(master, "power", kept="none")
        made.crash(holder)
        damage(made.world.host(f"broker-{master}").next_disk, start, end, how)
        await made.start(master)
        await made.start(behind)
        await trio.sleep(15)
        await made.start(holder)
        assert await made.read(await made.master(within=60)) == [b"first", b"last"]


@pytest.mark.parametrize("has_checksums", [True, False])
@pytest.mark.parametrize(("how", "following"), [("header", 0), ("body", 0), ("zeros", 1)])
async def test_a_manual_master_gets_a_damaged_record_back_after_a_power_cut(autojump_clock, how, following, has_checksums):
    async with pair(slave=SYNC, **SYNC) as two:
        client = await two.client()
        await trio.sleep(10)
        assert (await put(client, b"first")).code == OK
        master, slave = members(two)
        start = master.store.max_phy
        assert (await put(client, b"damaged")).code == OK
        end = master.store.max_phy
        for _ in range(following):
            assert (await put(client, b"sound")).code == OK
        if has_checksums:
            await write_checksums_back(master)
        two.lab.nodes.halt("broker-a", "power", kept="none")
        damage(two.lab.world.host("broker-a").next_disk, start, end, how)
        await two.master(**SYNC)
        await trio.sleep(10)
        assert bodies(await (await two.client()).pull()) == [b"first", b"damaged"] + [b"sound"] * following
        assert slave.round.replication.link_is_up
