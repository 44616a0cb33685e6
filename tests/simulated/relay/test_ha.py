"""`trmq ha` for an operator who reaches only the proxy's ports."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from simulated.client.lab import ClusterRig
from simulated.controller.rig import start_controller
from simulated.failover.group import MODES, Group
from simulated.relay.rig import BOTH, MASTER_PORT, SECOND_NAMES, ProxyRig, cluster
from trmq.cli.tools import ha, ha_cluster, ha_elections
from trmq.cluster_ops.survey.cluster import survey
from trmq.errors import ConfigError, ConnectionLost
from trmq.relay.broker_ports import BrokerPorts


@pytest.fixture(autouse=True)
def commands_return_their_work(monkeypatch):
    for module in (ha, ha_cluster, ha_elections):
        monkeypatch.setattr(module, "with_client", lambda work, namesrv: work)


async def outside(lab: ProxyRig, work):
    """Run a command with a new client, as the command line does."""
    lab.world.host("operator")
    for name in sorted(lab.world.hosts.keys() - {"operator", "proxy"}):
        lab.world.net.cut("operator", name)
    async with lab.connect("operator") as mq:
        return await work(mq)


async def status(lab: ProxyRig) -> dict:
    (group,) = await outside(lab, lambda mq: survey(mq, "a"))
    return group


@asynccontextmanager
async def electing(mode: str, **keys_of_the_last) -> AsyncIterator[tuple[ProxyRig, Group]]:
    async with cluster() as lab:
        group = Group(lab, mode, 3, {})
        if mode == "controller":
            group.controller = await start_controller(lab.world, lab.nursery)
        for name in group.names:
            await group.start(name, **(keys_of_the_last if name == group.names[-1] else {}))
        await group.master()
        await lab.start_proxy()
        await trio.sleep(2)
        yield lab, group


@asynccontextmanager
async def pair() -> AsyncIterator[ProxyRig]:
    async with cluster() as lab:
        await lab.start_master()
        await lab.start_slave()
        await lab.start_proxy()
        yield lab


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_group_is_checked_and_hands_over(autojump_clock, mode):
    async with electing(mode, master_spread_number=3) as (lab, group):
        assert await outside(lab, ha.status_ha(check=True)) == 0
        assert {one["address"] for one in (await status(lab))["members"]} == {lab.address(name) for name in group.names}
        slave = group.others(await group.master())[-1]
        assert await outside(lab, ha.transfer_ha(lab.address(slave))) == 0
        assert not group[slave].is_slave
        assert (group[slave].failover.chosen_epoch > 0) == (slave == group.names[-1])
        await trio.sleep(2)
        assert await outside(lab, ha.epochs_ha("a")) == 0


@pytest.mark.slow
async def test_a_dead_voter_fails_the_check_until_it_is_removed(autojump_clock):
    async with electing("vote") as (lab, group):
        group.crash(dead := group.others(await group.master())[0])
        await trio.sleep(1)
        assert await outside(lab, ha.status_ha(check=True)) == 1
        others = ";".join(one for one in group.peers.split(";") if not one.startswith(f"n{dead}"))
        await outside(lab, ha_elections.voters_ha("a", others))
        await trio.sleep(1)
        assert await outside(lab, ha.status_ha(check=True)) == 0


@pytest.mark.slow
async def test_the_controller_is_asked_only_from_inside(autojump_clock):
    async with electing("controller", async_learner=True) as (lab, group):
        slave = group.others(await group.master())[0]
        assert await outside(lab, ha.status_ha(strict=True)) == 1
        for command in (ha.elect_ha(lab.address(slave)), ha.forget_ha("a", 3)):
            with pytest.raises(ConnectionLost, match="proxy does not forward"):
                await outside(lab, command)
        async with lab.connect() as inside:
            assert await ha.status_ha(strict=True)(inside) == 0, "the controller knows the learner by its own address"
            await ha.elect_ha(lab.address(slave))(inside)
        assert not group[slave].is_slave


@pytest.mark.parametrize("by_port", [False, True])
async def test_a_pair_is_switched(autojump_clock, by_port):
    async with pair() as lab:
        ports = [f"{lab.ip('proxy')}:{MASTER_PORT + step}" for step in (0, 1)]
        master, slave = ports if by_port else (lab.address("a"), lab.address("a1"))
        await outside(lab, ha.demote_ha(master, broker_id=2))
        await outside(lab, ha.promote_ha(slave))
        assert {one["id"]: one["address"] for one in (await status(lab))["members"]} == {0: lab.address("a1"), 2: lab.address("a")}


async def test_a_port_that_leads_to_another_broker_gets_no_command(autojump_clock, monkeypatch):
    async with pair() as lab, ClusterRig.connect(lab, "admin") as direct:
        monkeypatch.setattr(BrokerPorts, "follow", lambda *_: trio.lowlevel.checkpoint())  # the ports lag behind the name server
        await direct.admin.change_role(lab.address("a"), "SLAVE", 2)
        await direct.admin.change_role(lab.address("a1"), "SYNC_MASTER")
        await trio.sleep(1)
        with pytest.raises(ConnectionLost):
            await outside(lab, ha.demote_ha(lab.address("a1"), broker_id=3))
        assert lab.brokers["a"].config.broker_id == 2


async def test_an_address_that_the_proxy_does_not_know_is_not_dialled(autojump_clock):
    async with pair() as lab, lab.connect() as mq:
        await lab.start_names("second", SECOND_NAMES)
        stranger = await lab.start_broker("b", namesrv_addr=f"{SECOND_NAMES}:9876")
        with pytest.raises(ConfigError):
            await ha.demote_ha(lab.address("b"), broker_id=1)(mq)
        assert not stranger.is_slave


async def test_a_broker_that_took_a_free_port_is_recognised(autojump_clock):
    async with cluster() as lab:
        await lab.start_broker("a", listen_port=0)
        await lab.start_proxy()
        assert (await status(lab))["problems"] == []


async def test_a_change_that_needs_the_admin_listener_says_so(autojump_clock):
    async with cluster() as lab:
        await lab.start_broker("a", admin_listen_port=10999)
        await lab.start_proxy()
        with pytest.raises(ConfigError, match="adminListenPort"):
            await outside(lab, ha.demote_ha(lab.address("a"), broker_id=1))


async def test_a_silent_name_server_behind_the_proxy_is_a_problem_and_stops_a_retirement(autojump_clock):
    async with cluster() as lab:
        await lab.start_names("second", SECOND_NAMES)
        await lab.start_broker("a", **BOTH)
        await lab.start_proxy(**BOTH)
        lab.world.host("second").pause()
        (problem,) = (await status(lab))["problems"]
        assert SECOND_NAMES in problem
        lab.crash()
        with pytest.raises(ConfigError, match=SECOND_NAMES):
            await outside(lab, ha_cluster.retire_ha("a", force=True))
        lab.world.hosts["second"].resume()
        await trio.sleep(3)
        await outside(lab, ha_cluster.retire_ha("a", force=True))
        assert await outside(lab, lambda mq: survey(mq, None)) == []
