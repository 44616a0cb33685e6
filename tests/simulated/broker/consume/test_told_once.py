"""A refused peer retries each second. The broker does not log each attempt."""

from __future__ import annotations

import logging

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.pair import OK, pair, put
from trmq.replica.transfer import encode_report


async def test_peers_that_are_refused_again_are_logged_once(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    """The peers alternate, their ports change, and the master's log grows. The line is repeated only much later."""
    caplog.set_level(logging.INFO, "trmq.replica")
    async with pair(slaves=0) as two:
        client, address = await two.client(), (two.lab.world.host("broker-a").ip, two.lab.brokers["a"].registration.ha_port)
        for lines in (2, 4):
            for name in ("one", "another") * 3:
                await put(client)
                async with await two.lab.world.host(name).connect(address) as stranger:
                    await stranger.send_all(encode_report(1 << 40))
                    assert not await stranger.receive_some(100)
            assert sum(record.name == "trmq.replica" for record in caplog.records) == lines
            await trio.sleep(61)


async def test_a_slave_that_is_no_copy_says_so_once(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with pair() as two:
        assert (await put(await two.client(), b"x" * 10_000)).code == OK
        two.lab.crash("a")
        await two.unwary_master("empty", broker_role="ASYNC_MASTER")
        client = await two.client("empty")
        for _ in range(10):
            await put(client)
            await trio.sleep(1)
        assert [caplog.text.count(words) for words in ("no record in common", "its log is not a copy")] == [1, 1]
