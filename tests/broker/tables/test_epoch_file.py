"""A promotion opens an epoch, and a truncation removes it."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from broker.pair import NO_SLAVE, OK, pair, put
from trmq.broker.tables.epoch_file import PATH, load_epochs
from trmq.durable_file import replace_file


async def test_an_epoch_lives_as_long_as_its_part_of_the_log(autojump_clock: MockClock) -> None:
    async with pair() as two:
        assert (await put(await two.client())).code == OK
        end = two.lab.brokers["a"].store.max_phy
        await replace_file(two.lab.brokers["a1"].host.disk, PATH, b"damaged")
        two.lab.crash("a")
        two.lab.crash("a1")
        promoted = await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert load_epochs(promoted.host.disk).entries == [(promoted.topics.version.state_version, end)]
        assert (await put(await two.client("a1"))).code == NO_SLAVE
        two.lab.crash("a1")
        await trio.sleep(1)
        await two.master()
        demoted = await two.slave()
        await trio.sleep(3)
        assert (demoted.store.max_phy, load_epochs(demoted.host.disk).entries) == (end, [])
