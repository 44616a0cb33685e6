"""A broker's own names, and its list of name servers."""

from __future__ import annotations

import attrs
import pytest
import trio

import trmq
from simulated.broker import harness
from simulated.client.lab import NAMES, running
from simulated.failover.group import MODES, OK, group
from trmq.broker.service import Broker
from trmq.config import BrokerConfig, NamesrvConfig
from trmq.message import decode_message_id
from trmq.remoting.lookup import ServerNames
from trmq.route import NameServer
from trmq.sim.world import World
from trmq.tls.layer import TlsHost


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


# --- host names


async def start_name_server(lab, name):
    host = lab.world.host(name)
    await lab.nursery.start(NameServer(host, NamesrvConfig(bind_address=host.ip)).run)
    return host.ip


async def listed_at(lab, ip):
    async with trmq.connect(f"{ip}:9876", host=lab.world.host("operator")) as mq:
        return len(await mq.admin.cluster())


async def test_a_broker_registers_with_every_name_server_behind_a_name(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        ips = one, two, three = [await start_name_server(lab, f"names-{number}") for number in range(3)]
        lab.world.net.names["names.svc"] = [one]
        await mq.admin.update_broker_config(lab.address("a"), {"namesrvAddr": "names.svc:9876"})
        for behind in [one], [two], [two, three], [], [three, one, two]:
            lab.world.net.names["names.svc"] = behind
            for pause in 31, 150:  # also after the server has closed an idle connection that was made by name
                await trio.sleep(pause)
                assert [await listed_at(lab, ip) for ip in behind or ips[1:]] == [1] * len(behind or ips[1:])


async def test_a_client_uses_every_name_server_behind_a_name(autojump_clock):
    async with running() as lab:
        empty = await start_name_server(lab, "restarted")
        lab.world.net.names["names.svc"] = [empty]
        async with lab.connect() as mq:
            await mq.admin.create_topic("orders", queues=1)
        async with trmq.connect("names.svc:9876", host=lab.world.host("shop")) as mq, mq.producer() as producer:
            assert await mq.admin.cluster() == []
            lab.world.net.names["names.svc"] = [empty, NAMES]
            await trio.sleep(31)
            assert (await producer.send("orders", b"paid")).offset == 0
            assert sorted(mq.admin.name_servers.addresses) == sorted([(empty, 9876), (NAMES, 9876)])


@pytest.mark.parametrize(
    ("name", "port", "stored"),
    [("a.svc", 0, ("127.0.0.8", 10911)), ("a.svc", 30911, ("127.0.0.8", 30911)), ("[::1]", 0, ("::1", 10911)), ("outside", 0, None)],
)
async def test_a_broker_announces_its_name_and_stores_its_address(autojump_clock, name, port, stored):
    world = World(7)
    world.net.names["a.svc"] = ["::8", "127.0.0.8"]
    keys = {"broker_ip1": name, "announced_port": port, "announced_ha_port": port and port + 1, "namesrv_addr": "127.0.0.1:9876"}
    async with harness.running(world, **keys) as rig:
        client = await rig.client()
        assert rig.broker.public_address == f"{name}:{port or 10911}"
        assert rig.broker.registration.ha_address == f"{name}:{(port or 10911) + 1}"
        assert decode_message_id((await client.send()).ext["msgId"])[0] == (stored or (world.host("broker").ip, 10911))
        world.net.names[name] = ["::9", "127.0.0.9"]
        await trio.sleep(31)
        assert decode_message_id((await client.send()).ext["msgId"])[0][0] == ("::1" if ":" in name else "127.0.0.9")


@pytest.mark.parametrize("name", ["127.0.0.1:10911", "a.svc:10911", "127.0.0.256", "a b"])
async def test_a_mistyped_own_address_is_refused(name):
    with pytest.raises(trmq.ConfigError, match="not an IP address or a host name"):
        Broker(World(7).host("broker"), BrokerConfig(broker_ip1=name)).check_keys()


async def test_an_id_finds_its_message_after_two_brokers_have_swapped_addresses(autojump_clock):
    async def move(hosts):
        for name, host in hosts.items():
            lab.world.net.names[f"{name}.svc"] = [lab.world.host(f"broker-{name}").ip]
            await lab.start_broker(name, bind_address="0.0.0.0", broker_ip1=host)

    async with running("spare") as lab:
        lab.crash("spare")
        await move({"a": "a.svc", "b": "b.svc"})
        async with lab.connect() as mq, mq.producer() as producer:
            await mq.admin.create_topic("orders", queues=1)
            sent = {body: await producer.send("orders", body) for body in (b"one", b"two")}
            assert len({decode_message_id(result.offset_message_id)[1] for result in sent.values()}) == 1, "the same offset in two logs"
        a, b = (lab.world.host(f"broker-{name}").ip for name in "ab")
        for hosts in {"a": "a.svc", "b": "b.svc"}, {"a": b, "b": a}:
            lab.crash("a")
            lab.crash("b")
            if "a.svc" not in hosts.values():
                lab.world.host("broker-a").ip, lab.world.host("broker-b").ip = b, a
            await move(hosts)
            async with lab.connect() as mq:
                for body, result in sent.items():
                    found = await mq.admin.message_by_id(result.offset_message_id, listed_only=True)
                    assert (found.body, found.queue) == (body, result.queue)
                with pytest.raises(trmq.MessageIllegal, match="no broker of this cluster"):
                    await mq.admin.message_by_id("7F00000900002A9F" + "0" * 16, listed_only=True)


async def test_a_slave_that_is_known_only_by_its_name_counts_at_its_address(autojump_clock):
    """Apache's slaves do not JOIN."""
    async with harness.running() as rig:
        for behind in ["127.0.0.8"], []:  # a failed lookup must not cost the master its replica
            rig.world.net.names["slave.svc"] = behind
            assert await rig.broker.role._unidentified({1: "slave.svc:10911", 2: "[::1]:10911"}) == {"127.0.0.8": 1, "::1": 1}


async def test_servers_behind_a_name_count_once_and_show_that_name_in_tls(autojump_clock):
    world, given = World(7), [("names.svc", 9876)]
    host = TlsHost(world.host("shop"), None)
    names = ServerNames(host)
    for behind, expected in (["::8", "127.0.0.8"], ["names.svc"]), (["::8", "127.0.0.9", "127.0.0.8"], ["127.0.0.8", "127.0.0.9"]):
        world.net.names["names.svc"] = behind
        await names.look_up(given)
        assert names.servers(given) == [(ip, 9876) for ip in expected]
    assert host.server_names == {("127.0.0.8", 9876): "names.svc", ("127.0.0.9", 9876): "names.svc"}


async def test_a_store_under_another_broker_name_is_warned_of(autojump_clock, caplog):
    world = World(7)
    for name in "pod-1", "pod-1", "pod-2", "pod-2":
        async with harness.running(world, broker_name=name):
            pass
    assert ["set brokerName=pod-1" in text for text in caplog.messages if "belonged to" in text] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_group_of_named_brokers_fails_over(autojump_clock, monkeypatch, mode):
    resolved = BrokerConfig.resolved
    monkeypatch.setattr(BrokerConfig, "resolved", lambda self, name, ip: resolved(attrs.evolve(self, broker_ip1=name), name, ip))
    async with group(mode) as brokers:
        first = await brokers.master()
        assert await brokers.send(first, b"one") == [OK]
        brokers.crash(first)
        await brokers.start(first)
        second = await brokers.master()
        assert await brokers.send(second, b"two") == [OK]
        await brokers.settled()
        assert await brokers.read(second) == await brokers.read(first) == [b"one", b"two"]
