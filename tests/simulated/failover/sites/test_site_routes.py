"""What name servers and a proxy show of a voting group with a standby site."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.failover.group import OK, Group, group, until
from simulated.relay.rig import BOTH, SECOND_NAMES, cluster
from trmq.broker.services.cluster.registration import Marks
from trmq.cli.tools.ha_cluster import forget_group
from trmq.cluster_ops.survey.cluster import survey

pytestmark = pytest.mark.slow
STANDBYS = ("n3", "n4", "n5")


async def test_a_planned_switch_fails_no_send_and_leaves_only_the_new_voters_in_the_routes(autojump_clock) -> None:
    async with group("vote", standbys=3) as voters, voters.lab.connect() as mq, mq.producer() as producer:
        master = await voters.master()
        await mq.admin.create_topic("T", queues=1)
        assert (await mq.admin.route("T")).addresses() == set(map(voters.lab.address, "012"))
        await voters[master].failover.sites.begin(STANDBYS)
        with trio.fail_after(30):
            while (route := await mq.admin.route("T")).addresses() != set(map(voters.lab.address, "345")):
                assert route.masters()
                await producer.send("T", "during")
                await trio.sleep(0.05)


async def test_a_proxy_follows_a_forced_switch_when_the_main_site_falls_silent(autojump_clock) -> None:
    async with cluster() as lab:
        await lab.start_names("names2", SECOND_NAMES)
        voters = Group(lab, "vote", 3, BOTH, standbys=3)
        for name in "012345":
            await voters.start(name)
        former = await voters.master()
        await voters.settled()
        await lab.start_proxy(**BOTH)
        for lost in ("names", "broker-0", "broker-1", "broker-2"):
            for other in ("names2", "broker-3", "broker-4", "broker-5", "proxy"):
                lab.nodes.cut(lost, other)
        await trio.sleep(4)
        await voters["3"].failover.sites.force(STANDBYS, 0)
        master = await voters.master(but=former)
        await trio.sleep(1)
        assert (await lab.reached())["dLegerSelfId"] == f"n{master}"
        assert (await (await lab.client()).send("T", b"after")).code == OK

        epoch = voters[master].failover.serving.epoch
        await trio.sleep(30)
        assert voters[master].failover.assignment.epoch == epoch, "the dead name server has moved the role"

        lab.nodes.heal("names2", f"broker-{former}")
        await until(lambda: voters[former].is_slave, 60)
        assert voters[former].failover.routed_generation() == voters[master].failover.generation


async def test_a_master_registers_the_generation_of_its_own_epoch(autojump_clock) -> None:
    async with group("vote") as voters:
        master = voters[await voters.master()]
        master.failover.generation = 3
        assert master.registration.marks() == Marks(0)


async def test_a_group_that_begins_again_after_a_forced_switch_serves_after_the_advised_command(autojump_clock) -> None:
    async with group("vote", start=False) as voters, voters.lab.connect() as mq:
        voters.lab.name_servers["names"].registry.fencing.begin("a", 3)
        for name in voters.names:
            await voters.start(name)
        await trio.sleep(3)
        (found,) = await survey(mq, "a")
        assert any("`trmq ha retire a --force`" in problem for problem in found["problems"])
        await forget_group(mq, "a", force=True)
        master = await voters.master()
        await trio.sleep(1)
        assert (await mq.admin.route("TBW102")).masters() == {"a": voters.lab.address(master)}
        assert await voters.send(master, b"after") == [OK]


async def test_a_silent_name_server_delays_only_the_first_requests(autojump_clock) -> None:
    async with cluster() as lab:
        await lab.start_names("names2", SECOND_NAMES)
        voters = Group(lab, "vote", 3, BOTH, standbys=1)
        for name in "0123":
            await voters.start(name)
        master = await voters.master()
        await voters.settled()
        broker = voters[master]
        async with trmq.connect(BOTH["namesrv_addr"], host=lab.world.host("client")) as mq:
            lab.nodes.cut("names", f"broker-{master}")
            lab.nodes.cut("names", "client")
            for topic, within in (("TBW102", 2.5), ("SELF_TEST_TOPIC", 0.2)):
                with trio.fail_after(within):  # simulated
                    broker.registration.topics_changed([topic])
                    await broker.registration.told()
                    assert await broker.routes.queues(broker.round.remoting, broker.config.namesrv_addresses, topic)
                    assert await mq.admin.cluster()
