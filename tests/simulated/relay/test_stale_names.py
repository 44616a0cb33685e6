"""Two sites, each with a name server. That of the main site is dead, or has missed a forced switch and lists the former master."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.relay.rig import BOTH, MASTER_PORT, SECOND_NAMES, ProxyRig, cluster
from trmq.broker.services.cluster.registration import Marks
from trmq.client.core.name_servers import HEAD_START
from trmq.client.core.route_table import POLL_NAME_SERVER
from trmq.cluster_ops.survey.cluster import survey
from trmq.grpc.access import Access
from trmq.wire.bodies.route import BrokerData
from trmq.wire.codes import RequestCode
from trmq.wire.roster import GENERATIONS, retirement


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
        assert await lab.ports() == {("a", 0): MASTER_PORT}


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
        assert (await mq.admin.route("TBW102")).masters() == {"a": lab.address("new")}


async def test_a_producer_leaves_the_fenced_master_and_creates_its_lost_topic_at_the_new_one(autojump_clock) -> None:
    async with cluster("a") as lab, trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq, mq.producer() as producer:
        await mq.admin.create_topic("Lost", queues=1)
        await producer.send("Lost", "before")
        await lab.start_names("names2", SECOND_NAMES)
        await start_new_master(lab)
        await trio.sleep(POLL_NAME_SERVER + 5)
        await producer.send("Lost", "after")
        assert "Lost" in lab.brokers["new"].topics


async def test_a_fence_moves_no_sharding_key_and_other_messages_avoid_its_group(autojump_clock) -> None:
    async with cluster("a", "b") as lab, trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq:
        table = mq.admin._instance.table
        before = await table.route("TBW102")
        table.fence("a")
        assert table.routes["TBW102"].publish == before.publish
        assert {queue.broker_name for queue in table.routes["TBW102"].targets} == {"b"}


async def test_the_grpc_proxy_keeps_the_new_brokers_while_only_a_stale_name_server_answers(autojump_clock) -> None:
    async with cluster("a") as lab, trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq:
        await lab.start_names("names2", SECOND_NAMES)
        await start_new_master(lab)
        access = Access(lab.brokers["new"].config, mq.admin._instance, None, None)
        await access._ask(RequestCode.GET_BROKER_CONFIG, {})
        lab.nodes.cut("names2", "client")
        await access._ask(RequestCode.GET_BROKER_CONFIG, {})
        assert access._brokers == [lab.address("new")]


async def test_a_stale_group_does_not_take_the_others_out_of_a_route(autojump_clock) -> None:
    async with cluster("a", "b") as lab, trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq:
        mq.admin.name_servers.generations.note((SECOND_NAMES, 9876), [BrokerData("a", trmq_generation=3)])
        assert (await mq.admin.route("TBW102")).masters() == {"b": lab.address("b")}
        mq.admin.name_servers.generations.note((SECOND_NAMES, 9876), [BrokerData("b", trmq_generation=3)])
        with pytest.raises(trmq.ConnectionLost, match="forced switch"):
            await mq.admin.route("TBW102")


async def test_without_standbys_a_roster_waits_for_a_name_server_that_was_late(autojump_clock) -> None:
    async with cluster("a") as lab, trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq:
        await lab.start_names("names2", SECOND_NAMES)
        lab.nodes.cut("names", "client")
        assert await mq.admin.cluster() == []
        with trio.move_on_after(HEAD_START / 2) as waiting:
            await mq.admin.cluster()
        assert waiting.cancelled_caught


async def test_a_client_of_the_proxy_can_neither_set_nor_lift_a_fence(autojump_clock) -> None:
    async with cluster("a") as lab:
        lab.brokers["a"].registration.marks = lambda: Marks(generation=3)
        lab.brokers["a"].registration.follow_marks()
        await trio.sleep(1)
        await lab.start_proxy()
        lab.crash("a")
        await trio.sleep(2)
        entry = {"namespace": GENERATIONS, "key": "a", "value": "9"}
        async with lab.connect() as mq:
            for code, fields in (RequestCode.PUT_KV_CONFIG, entry), (RequestCode.DELETE_KV_CONFIG, entry), retirement("a", "C")[0]:
                with pytest.raises(trmq.RemoteRefused, match="retire"):
                    await mq.admin.name_servers.ask_all(code, fields)
            (found,) = await survey(mq, "a")
        assert lab.name_servers["names"].kv.get(GENERATIONS, "a") == "3"
        assert (len(found["problems"]), "lost messages are not checked" in found["warnings"][0]) == (1, True)
