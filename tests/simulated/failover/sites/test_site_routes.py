"""What name servers and a proxy show of a voting group with a standby site."""

from __future__ import annotations

import pytest
import trio

from simulated.failover.group import OK, Group, group, until
from simulated.relay.rig import BOTH, SECOND_NAMES, cluster
from trmq.broker.cluster.registration import Marks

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
