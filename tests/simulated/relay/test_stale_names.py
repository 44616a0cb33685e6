"""Two sites, each with a name server. That of the main site is dead, or has missed a forced switch and lists the former master."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.relay.rig import BOTH, MASTER_PORT, SECOND_NAMES, ProxyRig, cluster
from trmq.broker.cluster.registration import Marks
from trmq.client.core.route_table import POLL_NAME_SERVER


async def start_new_master(lab: ProxyRig) -> None:
    broker = await lab.start_broker("new", broker_name="a", namesrv_addr=f"{SECOND_NAMES}:9876")
    broker.registration.marks = lambda: Marks(generation=3)
    broker.registration.follow_marks()
    await trio.sleep(1)


async def test_a_former_master_that_returns_does_not_get_the_port_back(autojump_clock) -> None:
    async with cluster("a") as lab:
        await lab.start_names("names2", SECOND_NAMES)
        await lab.start_slave()
        await lab.start_proxy(**BOTH)
        lab.crash("a")
        await start_new_master(lab)
        assert await lab.reached(MASTER_PORT + 1) == {}
        lab.nodes.halt("names2")
        await lab.start_broker("a")
        await trio.sleep(5)
        assert (await lab.reached())["brokerIP1"] == lab.ip("broker-new")


async def test_a_new_proxy_believes_the_newer_generation(autojump_clock) -> None:
    async with cluster("a") as lab:
        await lab.start_names("names2", SECOND_NAMES)
        await start_new_master(lab)
        await lab.start_proxy(**BOTH)
        assert (await lab.reached())["brokerIP1"] == lab.ip("broker-new")


async def test_a_client_that_has_missed_the_notice_leaves_the_stale_name_server_for_good(autojump_clock) -> None:
    async with cluster("a") as lab, trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq:
        assert (await mq.admin.route("TBW102")).masters() == {"a": lab.address("a")}
        await trio.sleep(5)
        await lab.start_names("names2", SECOND_NAMES)
        await start_new_master(lab)
        await trio.sleep(POLL_NAME_SERVER)
        assert (await mq.admin.route("TBW102")).masters() == {"a": lab.address("new")}
        lab.nodes.halt("names2")
        with pytest.raises(trmq.ConnectionLost):
            await mq.admin.route("TBW102")


async def test_a_silent_name_server_delays_only_the_first_requests(autojump_clock) -> None:
    async with cluster() as lab:
        await lab.start_names("names2", SECOND_NAMES)
        broker = await lab.start_broker("a", **BOTH)
        async with trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq:
            lab.nodes.cut("names", "broker-a")
            lab.nodes.cut("names", "client")
            for topic, within in (("TBW102", 2.5), ("SELF_TEST_TOPIC", 0.2)):
                with trio.fail_after(within):  # simulated
                    broker.registration.topics_changed([topic])
                    await broker.registration.told()
                    assert await broker.routes.queues(broker.remoting, broker.config.namesrv_addresses, topic)
                    assert await mq.admin.cluster()
