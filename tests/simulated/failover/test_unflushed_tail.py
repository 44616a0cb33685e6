"""A killed manual master gets its damaged, unflushed records back from a slave."""

from __future__ import annotations

import pytest

from simulated.failover.group import OK, until
from simulated.failover.small_files import scene


@pytest.mark.parametrize("silent", ["1", "2"])
async def test_a_silent_slave_does_not_keep_the_master_from_asking_the_other(silent, autojump_clock):
    async with scene("manual") as made:
        at = made["0"].store.max_phy
        assert await made.send("0", b"damaged", b"sound") == [OK] * 2
        log = made.log("0")
        await until(lambda: made.log("1") == made.log("2") == log, 1)
        made.crash("0")
        made[silent].host.pause()
        made.disk("0").flip(f"commitlog/{0:020d}", at + 5)
        await made.start("0")
        made[silent].host.resume()
        assert made.log("0") == log
