"""A broker's own names, and its list of name servers."""

from __future__ import annotations

import pytest
import trio

import trmq
from client.lab import NAMES, running
from failover.group import MODES, OK, group
from trmq.config import NamesrvConfig
from trmq.route import NameServer


async def test_a_running_broker_moves_to_other_name_servers(autojump_clock):
    async def listed(address):
        async with trmq.connect(address, host=lab.world.host("operator")) as mq:
            return len(await mq.admin.cluster())

    async with running() as lab, lab.connect() as mq:
        host = lab.world.host("other-names")
        await lab.nursery.start(NameServer(host, NamesrvConfig(bind_address=host.ip)).run)
        old, new = f"{NAMES}:9876", f"{host.ip}:9876"
        for lists, counts in ([f"{old};{new}"], [1, 1]), ([new], [0, 1]), ([old], [1, 0]), ([new, old, new], [0, 1]):
            for addresses in lists:
                await mq.admin.update_broker_config(lab.address("a"), {"namesrvAddr": addresses})
            await trio.sleep(1)
            assert [await listed(old), await listed(new)] == counts
        with pytest.raises(trmq.RemoteRefused, match="lose its last"):
            await mq.admin.update_broker_config(lab.address("a"), {"namesrvAddr": ""})
        lab.crash()
        await lab.start_broker()
        assert [await listed(old), await listed(new)] == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_names_with_dots_survive_a_failover(autojump_clock, mode):
    """Under elections the broker's name is a part of a topic in the log."""
    async with group(mode, broker_name="a.prod", broker_cluster_name="shop.eu") as brokers:
        first = await brokers.master()
        assert await brokers.send(first, b"one") == [OK]
        brokers.crash(first)
        await brokers.start(first)
        second = await brokers.master()
        assert await brokers.send(second, b"two") == [OK]
        await brokers.settled()
        assert await brokers.read(second) == await brokers.read(first) == [b"one", b"two"]
