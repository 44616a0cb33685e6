"""The port of a simulated proxy that clients take for their name server."""

from __future__ import annotations

import pytest
import trio

from simulated.client.lab import NAMES, ClusterRig
from simulated.controller.rig import start_controller
from simulated.failover.group import MODES, Group
from simulated.relay.rig import BOTH, MASTER_PORT, PORT, SECOND_NAMES, cluster
from trmq.cluster_ops.survey.cluster import survey
from trmq.sim.disk import SimDisk
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.roster import PROXY_GROUPS


async def test_a_change_reaches_all_name_servers_and_fails_while_one_is_down(autojump_clock):
    async with cluster() as lab:
        await lab.start_names("second", SECOND_NAMES)
        await lab.start_proxy(**BOTH)
        tool, entry = await lab.client(PORT), {"namespace": "n", "key": "k"}
        assert (await tool.ask(RequestCode.GET_KV_CONFIG, entry)).code == ResponseCode.QUERY_NOT_FOUND
        assert (await tool.ask(RequestCode.PUT_KV_CONFIG, entry | {"value": "v"})).code == 0
        assert [server.kv.get("n", "k") for server in lab.name_servers.values()] == ["v", "v"]
        lab.world.host("names").crash()
        assert (await tool.ask(RequestCode.GET_KV_CONFIG, entry)).ext["value"] == "v"
        refusal = await tool.ask(RequestCode.DELETE_KV_CONFIG, entry)
        assert refusal.code == ResponseCode.SYSTEM_ERROR
        assert NAMES in refusal.remark


async def test_a_name_server_without_its_disk_gets_the_numbers_back_at_once(autojump_clock):
    async with cluster("orders") as lab:
        await lab.start_proxy()
        lab.world.host("names").crash("kill")
        lab.world.hosts["names"].next_disk = SimDisk()
        await lab.start_names()
        await trio.sleep(1)
        assert lab.name_servers["names"].kv.get(PROXY_GROUPS, "orders") == "0"


async def test_two_proxies_that_start_together_agree_on_groups_that_start_together(autojump_clock, seed):
    async with cluster(seed=seed) as lab:
        lab.world.net.delay = lambda source, target, rng: rng.random() * 0.01
        async with trio.open_nursery() as starts:
            for name in ("proxy", "second"):
                starts.start_soon(lab.start_proxy, name)
            for name in ("orders", "billing", "audit"):
                starts.start_soon(lab.start_broker, name)
        ports = await lab.ports()
        assert ports == await lab.ports("second")
        assert [(await lab.reached(ports[name, 0], "second"))["brokerName"] for name in ("orders", "audit")] == ["orders", "audit"]


async def test_a_broker_that_takes_the_proxy_for_its_name_server_is_told_so(autojump_clock, caplog):
    async with cluster() as lab:
        await lab.start_proxy()
        await lab.start_broker(namesrv_addr=f"{lab.ip('proxy')}:{PORT}")
        assert "give the broker the addresses of the name servers" in caplog.text
        assert lab.name_servers["names"].registry.master_address("a") is None


async def test_a_proxy_is_ready_from_the_first_answer_of_a_name_server_on(autojump_clock):
    async with cluster("a") as lab:
        misled = await lab.start_proxy("misled", namesrv_addr=lab.address("a"))
        assert "is not a name server" in misled.problem()
        lab.world.host("names").crash()
        relay = await lab.start_proxy()
        await trio.sleep(3)
        assert f"name server {NAMES}:9876 does not answer" in relay.problem()
        await lab.start_names()
        await trio.sleep(4)
        lab.world.host("names").crash()
        await trio.sleep(4)
        assert relay.problem() == ""


async def test_the_admin_calls_need_nothing_but_the_proxy(autojump_clock):
    async with cluster("b") as lab:
        await lab.start_master()
        await lab.start_slave()
        await lab.start_proxy()
        for name in ("names", "broker-a", "broker-a1", "broker-b"):
            lab.world.net.cut(lab.world.host("client").name, name)
        async with lab.connect() as mq, mq.producer() as producer:
            assert [one.address for one in await mq.admin.cluster()] == [f"{lab.ip('proxy')}:{MASTER_PORT + step}" for step in (0, 1, 20)]
            await mq.admin.create_topic("T", queues=2)
            sent = await producer.send("T", b"x")
            assert len(await mq.admin.topic_stats("T")) == 4
            assert (await mq.admin.message_by_id(sent.offset_message_id)).body == b"x"
            await trio.sleep(15)
            assert [(one["broker"], one["problems"]) for one in await survey(mq, None)] == [("a", []), ("b", [])]
            await mq.admin.delete_topic("T")
            assert "T" not in await mq.admin.topics()
            lab.crash("b")
            await trio.sleep(1)
            assert "all brokers of this group are down" in (await survey(mq, "b"))[0]["problems"][0]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_an_electing_group_is_surveyed_and_hands_over_through_the_proxy(autojump_clock, mode):
    async with cluster() as lab:
        group = Group(lab, mode, 3, {})
        if mode == "controller":
            group.controller = await start_controller(lab.world, lab.nursery)
        for name in group.names:
            await group.start(name)
        await lab.start_proxy()
        former = await group.master()
        async with lab.connect() as mq, ClusterRig.connect(lab, "admin") as direct:
            assert [one["problems"] for one in await survey(mq, None)] == [one["problems"] for one in await survey(direct, None)]
            master, slave, _ = await mq.admin.cluster()
            wanted = (await mq.admin.broker_config(slave.address))["brokerIP1"]
            await mq.admin.elections.transfer(master.address, slave.address)
            assert lab.ip(f"broker-{await group.master(but=former)}") == wanted


async def test_a_proxy_that_is_its_own_name_server_says_so(autojump_clock):
    async with cluster() as lab:
        relay = await lab.start_proxy(namesrv_addr=f"{lab.ip('proxy')}:{PORT}")
        assert "its own address" in relay.problem()
