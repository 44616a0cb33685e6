"""Simulated clusters in which every connection uses TLS."""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from simulated.client.lab import NAMES, ClusterRig
from simulated.client.static_rig import QUEUE, Operator
from simulated.controller.rig import start_controller
from simulated.failover.group import MODES, Group
from trmq import SendStatus, Tls
from trmq.broker.membership.joining.joining import Joining
from trmq.config import NamesrvConfig
from trmq.replica.slave_session import MasterAddress
from trmq.route.service import NameServer
from trmq.sim.pipe import Pipe
from trmq.sim.world import World

SECRET = b"the number of a credit card"


@asynccontextmanager
async def cluster(**names) -> AsyncIterator[ClusterRig]:
    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        await nursery.start(NameServer(lab.world.host("names"), NamesrvConfig(bind_address=NAMES, **names)).run)
        yield lab
        nursery.cancel_scope.cancel()


def ip(lab: ClusterRig, name: str) -> str:
    return lab.world.host(f"broker-{name}").ip


@pytest.fixture
def wire(monkeypatch) -> bytearray:
    """All bytes on the network."""
    seen, put = bytearray(), Pipe.put
    monkeypatch.setattr(Pipe, "put", lambda pipe, data: seen.extend(data) or put(pipe, data))
    return seen


@pytest.mark.parametrize("encrypted", [True, False])
async def test_an_eavesdropper_sees_nothing_of_client_name_server_master_and_slave(autojump_clock, ca, wire, encrypted):
    keys = ca.mutual if encrypted else lambda _: {}
    async with cluster(**keys(NAMES)) as lab:
        master = await lab.start_master(broker_role="SYNC_MASTER", **keys(ip(lab, "a")))
        slave = await lab.start_slave(**keys(ip(lab, "a1")))
        async with lab.connect(tls=encrypted and ca.client()) as mq, mq.producer() as producer:
            assert (await producer.send("orders", SECRET)).status is SendStatus.SEND_OK
            async with mq.consumer("orders", group="g", from_where="first") as consumer, await anext(consumer) as message:
                assert message.body == SECRET
        assert slave.store.max_phy == master.store.max_phy
    assert {text in wire for text in (SECRET, b"orders", b"brokerName")} == {not encrypted}


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_group_elects_a_new_master_over_tls(autojump_clock, ca, wire, mode):
    async with cluster(**ca.mutual(NAMES)) as lab:
        group, names = Group(lab, mode, 3, {}), ("n0", "n1", "n2")
        if mode == "controller":
            for name in names:
                lab.world.host(name)
            group.controller = ";".join([await start_controller(lab.world, lab.nursery, name, names, **ca.mutual(name)) for name in names])
        for name in group.names:
            await group.start(name, **ca.mutual(ip(lab, name)))
        first = await group.master()
        async with lab.connect(tls=ca.client()) as mq, mq.producer() as producer:
            assert (await producer.send("orders", SECRET)).status is SendStatus.SEND_OK
            group.crash(first)
            second = await group.master(but=first, within=30)
            assert (await producer.send("orders", SECRET)).status is SendStatus.SEND_OK
        assert group.log(second).count(SECRET) == 2
    assert SECRET not in wire
    assert b'"code"' not in wire


@pytest.mark.slow
@pytest.mark.parametrize("named", [True, False])
async def test_a_voters_certificate_must_name_its_host_in_the_list(autojump_clock, ca, caplog, named):
    async with cluster(**ca.server(NAMES)) as lab:
        group = Group(lab, "vote", 3, {})
        group.peers = ";".join(f"n{name}-broker-{name}:40911" for name in group.names)
        for name in group.names:
            await group.start(name, **ca.server(ip(lab, name), *[f"broker-{name}"] * named))
        if named:
            await group.master()
        else:
            assert all(broker.is_slave for broker in lab.brokers.values())
            assert "to port 40911 has failed" in caplog.text


async def test_a_slave_does_not_follow_a_master_that_it_cannot_verify(autojump_clock, ca, other_ca):
    async with cluster() as lab:
        master = await lab.start_master(**other_ca.server(ip(lab, "a"), tls_mode="permissive"))
        keys = {"tls_enable": True, "tls_client_trust_path": ca.path, "namesrv_addr": ""}
        slave = await lab.start_slave(ha_master_address=f"{ip(lab, 'a')}:{master.registration.ha_port}", **keys)
        await trio.sleep(5)
        assert "its certificate is not signed by a trusted authority" in slave.round.replication.slave.problem
        assert not master.round.replication.slaves()


@pytest.mark.parametrize("trusted", [True, False])
async def test_a_slave_with_tls_follows_a_master_without_tokens_only_if_it_is_listed(autojump_clock, ca, monkeypatch, trusted):
    async with cluster() as lab:
        master = await lab.start_master()

        async def find_apache(_: Joining) -> MasterAddress:
            ha_address = ip(lab, "a"), master.registration.ha_port
            return MasterAddress(ha_address, f"{ha_address[0]}:{ha_address[1]}")

        monkeypatch.setattr(Joining, "find", find_apache)
        keys = {"tls_enable": True, "tls_client_trust_path": ca.path, "ha_master_address": f"{ip(lab, 'a')}:10912"}
        slave = await lab.start_slave(**keys, ha_trusted_addresses=ip(lab, "a") * trusted)
        assert len(master.round.replication.slaves()) == trusted
        assert trusted or f"haTrustedAddresses={ip(lab, 'a')}" in slave.round.replication.slave.problem


async def test_only_the_ha_port_is_plain_for_a_listed_apache_slave(autojump_clock, ca):
    async def answer(name: str, port: int) -> bytes:
        async with await lab.world.host(name).connect((ip(lab, "a"), port)) as stream:
            await stream.send_all(struct.pack(">q", 0))
            return await stream.receive_some()

    async with cluster(**ca.server(NAMES)) as lab:
        master = await lab.start_master(ha_trusted_addresses=lab.world.host("apache").ip, **ca.server(ip(lab, "a")))
        async with lab.connect(tls=Tls(trust=ca.path)) as mq, mq.producer() as producer:
            await producer.send("orders", SECRET)
        assert SECRET in await answer("apache", master.registration.ha_port)
        assert (await answer("stranger", master.registration.ha_port)).startswith(b"\x15\x03")
        assert (await answer("apache", master.address[1])).startswith(b"\x15\x03")


async def test_the_leader_of_a_static_topics_queue_forwards_over_tls(autojump_clock, ca, wire):
    async with cluster(**ca.mutual(NAMES)) as lab:
        for name in "ab":
            await lab.start_broker(name, **ca.mutual(ip(lab, name)))
        async with lab.connect(tls=ca.client()) as mq, mq.producer() as producer:
            operator = Operator(lab)
            operator.remoting = mq._instance.remoting
            await operator.publish("a", "b")
            await producer.send("S", SECRET, queue=QUEUE)
            await operator.move("b")
            async with mq.consumer("S", group="g", from_where="first") as consumer, await anext(consumer) as message:
                assert message.body == SECRET
    assert SECRET not in wire
