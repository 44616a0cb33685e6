"""A group of voters that begins with one restored store: its consumers have read a longer log, and that store has the only copy."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import numbers
from simulated.failover.group import OK, group
from simulated.failover.stores.restoring import backup_of, restore
from trmq.wire.codes import ResponseCode

WAITS = {"sys_flag": 4 | 2}


@pytest.mark.parametrize("flush", ["SYNC_FLUSH", "ASYNC_FLUSH"])
@pytest.mark.parametrize("source", ["master", "slave"])
async def test_an_offset_from_after_the_backup_goes_back_to_its_end(autojump_clock, seed, flush, source):
    async with group("vote", seed=seed, flush_disk_type=flush) as made:
        master = await made.master()
        await made.send(master, *[b"old"] * 5)
        await trio.sleep(1)
        backup = backup_of(made, master if source == "master" else made.others(master)[0])
        await restore(made, backup)
        master = await made.master(within=60)
        assert await made.send(master, *[b"new"] * 6) == [OK] * 6
        made.crash(master)
        client = await made.client(await made.master())
        await client.heartbeat(kind="CONSUME_ACTIVELY", version=0)
        answer = await client.pull(offset=8, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (ResponseCode.PULL_OFFSET_MOVED, 5)


async def test_only_the_first_start_of_a_restored_store_records_a_loss(autojump_clock, seed):
    async with group("vote", seed=seed, flush_disk_type="SYNC_FLUSH") as made:
        await made.send(master := await made.master(), b"old")
        await restore(made, backup_of(made, master))
        await made.master(within=60)
        await made.settled()
        for name in made.names:
            made.crash(name)
        for name in made.names:
            await made.start(name)
        assert len(made[await made.master()].divergences.losses) == 1
