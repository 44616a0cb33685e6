"""Voters whose disks differ in size."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.disk.filling import SMALL
from simulated.failover.group import group
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import UpdateConsumerOffset


@pytest.mark.slow
async def test_a_backlog_that_fills_the_smaller_disks_stops_the_sends_and_not_the_consumers(autojump_clock):
    async with group("vote", **SMALL) as cluster:
        master = await cluster.master()
        client = await cluster.client(master)
        await client.pull("T")
        await cluster.send(master, b"first")
        await client.commit("g", "T", 0, 0)
        await trio.sleep(12)
        for name in cluster.others(master):
            disk = cluster[name].host.disk
            disk.capacity = disk.used + (3 << 20)
        await trio.sleep(10)

        count = 1
        while (sent := await client.send("T", bytes(2000) * 8)).code == 0:
            count += 1
            await trio.sleep(0.2)
        await trio.sleep(30)
        assert "trmq group delete g --topic T" in (await client.send("T")).remark, sent.remark
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, count))).code == 0
        await trio.sleep(20)
        assert (await client.send("T")).code == 0
