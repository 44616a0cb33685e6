"""The background work of a master ends with its mandate."""

from __future__ import annotations

import pytest
import trio

from broker.timed import later
from failover.group import group


@pytest.mark.slow
async def test_messages_that_fall_due_in_a_transfer_leave_no_diverged_tail(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        old = await made.master()
        await made.settled()
        client, new = await made.client(old), made.others(old)[0]
        await later(client, 1, b"timer")
        await client.send("T", b"delayed", {"DELAY": "1"})
        await trio.sleep(0.9)
        made[new].host.disk.latency = 0.08  # its vote takes until both are due
        await made[old].failover.transfer(int(new) + 1)
        assert await made.master(but=old) == new
        await made.settled()
        assert sorted(await made.read(new)) == [b"delayed", b"timer"]
        assert not [name for name in made[old].host.disk.names("trmq") if name.startswith("tail-")]
