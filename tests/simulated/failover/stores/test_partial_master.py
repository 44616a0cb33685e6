"""A master that never had the beginning of the log has not deleted it for its group."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.pair import OK, pair, put
from simulated.failover.steps import FILLER, SMALL, bodies


@pytest.mark.slow
async def test_a_slave_keeps_the_only_copy_at_a_master_that_began_with_the_last_file(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await two.client()
        assert (await put(client, b"old")).code == OK
        await trio.sleep(2)
        two.lab.crash("a1")
        for body in FILLER:
            await put(client, body, WAIT="false")
        late = await two.slave(2, sync_from_last_file=True, **SMALL)
        await trio.sleep(5)
        assert late.store.min_phy > 0
        two.lab.crash("a")
        two.lab.crash("a2")
        await trio.sleep(5)
        await two.slave(2, broker_id=0, broker_role="SYNC_MASTER", **SMALL)
        slave = await two.slave(**SMALL)
        await trio.sleep(10)
        assert await bodies(two, "a1") == [b"old"]
        assert "may have the only copy" in slave.round.replication.report()["haProblem"]
