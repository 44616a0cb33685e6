"""A slave that begins with the last file of its master's log holds nothing of the files before."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.pair import LATE, OK, pair, put


@pytest.mark.parametrize("sync_s", [0.0, 2.0])
async def test_a_new_slave_is_no_holder_of_what_waits_before_its_beginning(sync_s: float, autojump_clock: MockClock) -> None:
    """This holds for sends that wait for slaves, and for sends that still wait for the master's flush."""
    small = {"mapped_file_size_commit_log": 1 << 16}
    async with pair(slave=small, flush_disk_type="SYNC_FLUSH" if sync_s else "ASYNC_FLUSH", slaves=1, **small) as two:
        client, master, codes = await two.client(), two.lab.brokers["a"], {}
        assert (await put(client)).code == OK
        await trio.sleep(1)
        two.lab.world.host("broker-a1").disk.hold = lambda: 10.0
        two.lab.world.host("broker-a").disk.latency = lambda op, path: sync_s if op == "sync" and path.startswith("commitlog/") else 0.0

        async def send(number: int) -> None:
            codes[number] = (await put(client, b"x" * 40_000)).code

        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(send, number)
                await trio.sleep(0.1)
            new = await two.slave(2, sync_from_last_file=True, **small)
        two.lab.world.host("broker-a1").disk.hold = lambda: 0.0
        two.lab.world.host("broker-a").disk.latency = 0.0
        assert codes[0] == LATE
        assert (await put(client)).code == OK
        assert (new.store.min_phy, new.store.max_phy) == (1 << 16, master.store.max_phy)
