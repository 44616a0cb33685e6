"""Which proxy a route names, and how long a proxy that stops waits for its clients."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.broker.secured import INNER, ROOT, SECURED
from simulated.client.lab import NAMES
from simulated.relay.machines import listed, machines, send_in_order
from simulated.relay.rig import MASTER_PORT, PORT, answers, cluster, heartbeat, java, raw
from trmq.cli.servers.serve import _drain_all
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, ConnectionLost
from trmq.relay import Relay
from trmq.relay.peers import route_addresses
from trmq.remoting import RemotingClient
from trmq.sim.world import World
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.route import WITH_PROXIES, ProxyEntry, ProxyPoll, TopicRouteData
from trmq.wire.codes import RequestCode
from trmq_lab.official.habits import JAVA_5

ON_MACHINE = {"proxy_on_each_machine": True}
BOUND = {"bind_address": "proxy"}
BESIDE = {"proxy_beside_application": True, "bind_address": "127.0.0.1"}


def config_of(**keys):
    return BrokerConfig(**{"bind_address": "0.0.0.0", "namesrv_addr": f"{NAMES}:9876", "remoting_listen_port": PORT} | keys)


async def beside_the_broker(lab, **keys):
    await lab.nursery.start(Relay(lab.world.host("broker-a"), config_of(**keys)).run)
    await trio.sleep(2)


async def routed_host(lab, dialled="proxy"):
    """For a client on the proxy's machine."""
    remoting = RemotingClient(lab.world.host("proxy"), lab.nursery)
    answer = await remoting.request((dialled, PORT), RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "TBW102"})
    return decode_body(answer.body, TopicRouteData).broker_datas[0].broker_addrs[0].removesuffix(f":{MASTER_PORT}")


@pytest.mark.parametrize(
    ("own", "other", "named"),
    [(ON_MACHINE, ON_MACHINE, "broker-a"), ({}, ON_MACHINE, "proxy"), (ON_MACHINE, {}, "proxy"), (ON_MACHINE, BESIDE, "proxy")],
)
async def test_a_route_names_another_proxy_only_if_both_have_the_key(autojump_clock, own, other, named):
    async with cluster("a") as lab:
        await lab.start_proxy(**own)
        await beside_the_broker(lab, **other)
        assert await routed_host(lab) == lab.ip(named)
        assert await routed_host(lab, "127.0.0.1") == "127.0.0.1"  # as with a floating address


async def test_a_silent_proxy_leaves_the_routes(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy(**ON_MACHINE)
        await beside_the_broker(lab, **ON_MACHINE)
        lab.nodes.cut("broker-a", "names")
        await trio.sleep(5)
        assert await routed_host(lab) == lab.ip("proxy")


async def test_a_client_cannot_announce_a_proxy_through_another(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy(**ON_MACHINE)
        poll = encode_body(ProxyPoll(ProxyEntry(lab.ip("broker-a"), PORT, {"a": [10]})))
        await answers(await raw(lab, java(RequestCode.GET_BROKER_CLUSTER_INFO, 1, {WITH_PROXIES: "true"}, poll), port=PORT), 1)
        known = lab.name_servers["names"]._proxies.alive(trio.current_time())
        assert [one.host for one in known] == [lab.ip("proxy")]


def test_a_broker_whose_port_is_busy_on_its_machine_gets_the_proxy_of_another_member():
    proxies = [ProxyEntry("aside", 9900, {"a": [10, 11]}), ProxyEntry("mq1", 9900, {"a": [11]}), ProxyEntry("::2", 7000, {"a": [10, 11]})]
    assert route_addresses(proxies, "a", {0: "mq1:10911", 1: "[::2]:10911"}, {0: 10, 1: 11}) == {0: "[::2]:7010", 1: "[::2]:7011"}


@pytest.mark.parametrize("keys", [{"bind_address": "proxy"}, {"broker_ip1": "proxy"}, {"bind_address": "proxy", "broker_ip1": "broker-a"}])
@pytest.mark.parametrize("is_on_machine", [False, True])
async def test_only_the_routes_of_a_machines_proxy_have_its_host_name(autojump_clock, keys, is_on_machine):
    """The clients of any other may be unable to look the name up."""
    async with cluster("a") as lab:
        await lab.start_proxy(**keys, proxy_on_each_machine=is_on_machine)
        assert await routed_host(lab, lab.ip("proxy")) == ("proxy" if is_on_machine else lab.ip("proxy"))


async def test_a_proxy_knows_its_address_although_its_name_and_its_default_route_lead_elsewhere(autojump_clock, monkeypatch):
    async with cluster("a") as lab:
        lab.world.net.names["mq2"] = ["127.0.1.1"]
        monkeypatch.setattr(lab.world.host("proxy"), "local_ip", lambda: "192.0.2.1")
        await lab.start_proxy(**ON_MACHINE, broker_ip1="mq2")
        await beside_the_broker(lab, **ON_MACHINE)
        assert await routed_host(lab) == lab.ip("broker-a")


async def test_new_clients_get_another_proxy_before_the_masters_is_full(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy(**ON_MACHINE)
        await beside_the_broker(lab, **ON_MACHINE, connections_max=16)
        for _ in range(12):
            named = "proxy" if await routed_host(lab) == lab.ip("proxy") else "broker-a"
            assert (await (await lab.client(at=named)).send()).code == 0
            await trio.sleep(2)


async def test_sends_that_a_paused_proxy_passes_on_after_their_repeats_are_stored_once(autojump_clock, monkeypatch):
    async with cluster("a") as lab:
        for name in "proxy", "second":
            await lab.start_proxy(name, **ON_MACHINE)
        await trio.sleep(1)
        client = lab.world.host("client")
        monkeypatch.setattr(client, "reset", lambda stream: stream.close())  # Linux hands out the bytes that came before a reset
        async with trmq.connect(f"second:{PORT}", host=client) as mq, mq.producer(timeout=10) as producer:
            await mq.admin.create_topic("T", queues=1)
            await producer.send("T", b"first", sharding_key="k")
            await trio.sleep(1)
            assert await routed_host(lab, "second") == lab.ip("proxy")
            lab.world.host("proxy").pause()
            await producer.send("T", b"second", sharding_key="k")
            lab.world.host("proxy").resume()
            await trio.sleep(2)
            assert (await producer.send("T", b"third", sharding_key="k")).offset == 2


async def test_a_route_has_no_name_from_the_file_of_another_machine(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy(broker_ip1="broker-a")
        assert await routed_host(lab) == lab.ip("proxy")


@pytest.mark.parametrize(
    ("own", "other", "has_client", "waits"),
    [
        (BOUND, {}, True, True),
        (BOUND, {}, False, False),
        (BOUND, BESIDE, True, False),
        ({}, {}, True, False),
        (BOUND | {"remoting_access_addr": "balancer"}, {}, True, False),
    ],
)
async def test_a_stop_waits_only_for_clients_that_may_have_another_proxy(autojump_clock, own, other, has_client, waits):
    async with cluster("a") as lab:
        relay = await lab.start_proxy(**own)
        await lab.start_proxy("second", **{"bind_address": "second"} | other)
        if has_client:
            await (await lab.client()).send()
        with trio.move_on_after(3) as limit:
            await relay.send_clients_away()
        assert limit.cancelled_caught == waits


async def test_a_proxy_without_the_key_disconnects_its_clients_and_serves_those_that_return(autojump_clock):
    async with cluster("a") as lab:
        relay = await lab.start_proxy(**BOUND)
        await lab.start_proxy("second", bind_address="second")
        asking = await lab.client(PORT)
        await asking.ask(RequestCode.GET_BROKER_CLUSTER_INFO)
        await relay.send_clients_away()
        with pytest.raises(ConnectionLost):
            await asking.ask(RequestCode.GET_BROKER_CLUSTER_INFO)
        assert await routed_host(lab) == lab.ip("proxy")
        assert (await (await lab.client()).send()).code == 0


async def test_proxies_that_stop_together_do_not_wait_for_each_other(autojump_clock):
    async with cluster("a") as lab:
        relays = [await lab.start_proxy(name, **ON_MACHINE) for name in ("proxy", "second")]
        await (await lab.client()).send()
        with trio.move_on_after(3) as limit:
            async with trio.open_nursery() as nursery:
                for relay in relays:
                    nursery.start_soon(relay.drain)
        assert not limit.cancelled_caught


@pytest.mark.parametrize("old_one_goes_on", [False, True])
async def test_a_consumer_leaves_its_group_also_on_the_connection_of_its_former_route(autojump_clock, old_one_goes_on):
    """One that goes on is another process with the same client id."""
    async with cluster("a") as lab:
        await lab.start_proxy()
        old, new = await raw(lab), await raw(lab)
        for stream in (old, new, old) if old_one_goes_on else (old, new):
            await stream.send_all(heartbeat(1, ["g"]))
            await trio.sleep(1)
        await new.send_all(java(RequestCode.UNREGISTER_CLIENT, 2, {"clientID": "c", "consumerGroup": "g"}))
        await trio.sleep(1)
        assert ("g" in lab.brokers["a"].clients.consumers) == old_one_goes_on


async def two_proxies(lab, **keys):
    """Connections through the proxy that the routes name, and through one that they do not."""
    await lab.start_broker("a", **ON_MACHINE, **keys)
    await lab.start_proxy(**ON_MACHINE)
    await beside_the_broker(lab, **ON_MACHINE)
    return {"named": await lab.world.host("client").connect(("broker-a", MASTER_PORT)), "former": await raw(lab)}


@pytest.mark.parametrize("heartbeats", [("named", "former", "named"), ("former",)])
async def test_a_consumer_leaves_its_group_at_all_proxies_of_the_machines(autojump_clock, heartbeats):
    async with cluster() as lab:
        streams = await two_proxies(lab)
        for name in heartbeats:
            await streams[name].send_all(heartbeat(1, ["g"]))
            await trio.sleep(1)
        await streams["named"].send_all(java(RequestCode.UNREGISTER_CLIENT, 2, {"clientID": "c", "consumerGroup": "g"}))
        await trio.sleep(1)
        assert "g" not in lab.brokers["a"].clients.consumers


async def test_a_consumer_that_leaves_takes_no_namesake_on_another_host_along(autojump_clock):
    """Containers on two hosts often have the same address and process id, and so the same client id."""
    async with cluster() as lab:
        await lab.start_broker("a", **ON_MACHINE)
        leaving, staying = [await lab.world.host(name).connect(("broker-a", lab.brokers["a"].address[1])) for name in ("one", "other")]
        for stream in leaving, staying:
            await stream.send_all(heartbeat(1, ["g"]))
            await trio.sleep(1)
        await leaving.send_all(java(RequestCode.UNREGISTER_CLIENT, 2, {"clientID": "c", "consumerGroup": "g"}))
        await trio.sleep(1)
        assert len(lab.brokers["a"].clients.consumers["g"].members) == 1


async def test_no_other_user_takes_a_consumer_out_of_its_group(autojump_clock):
    async with cluster() as lab:
        await two_proxies(lab, **SECURED)
        own, other = (RemotingClient(lab.world.host("client"), lab.nursery, credentials=user) for user in (ROOT, INNER))
        await own.request(("proxy", MASTER_PORT), RequestCode.HEART_BEAT, None, b'{"clientID":"c","consumerDataSet":[{"groupName":"g"}]}')
        for client in other, own:
            await client.request(("broker-a", MASTER_PORT), RequestCode.UNREGISTER_CLIENT, {"clientID": "c", "consumerGroup": "g"})
            assert ("g" in lab.brokers["a"].clients.consumers) == (client is other)


@pytest.mark.parametrize(("proxy", "goes_on", "stays"), [("former", False, False), ("former", True, True), ("named", False, True)])
async def test_a_link_that_its_route_has_left_ends_when_it_misses_a_heartbeat(autojump_clock, proxy, goes_on, stays):
    async with cluster() as lab:
        stream = (await two_proxies(lab))[proxy]
        await stream.send_all(heartbeat(1, ["g"]))
        await trio.sleep(30)
        if goes_on:
            await stream.send_all(heartbeat(2, ["g"]))
        await trio.sleep(12)
        assert ("g" in lab.brokers["a"].clients.consumers) == stays


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"bind_address": "0.0.0.0"}, "bindAddress"),
        ({"remoting_access_addr": "outside"}, "--advertise"),
        ({"proxy_protocol_trusted_addresses": "127.0.0.1"}, "proxyProtocolTrustedAddresses"),
        ({"inner_client_authentication_credentials": '{"accessKey":"a","secretKey":"b"}'}, "innerClientAuthenticationCredentials"),
    ],
)
async def test_a_proxy_beside_an_application_refuses_keys_that_would_lend_more(keys, named):
    with pytest.raises(ConfigError, match=named):
        Relay(World(1).host("app"), config_of(**BESIDE | keys))


@pytest.mark.slow
async def test_a_proxy_inside_a_broker_does_not_delay_its_hand_over(autojump_clock):
    async with machines(1) as made:
        await send_in_order(made.link(JAVA_5, listed(9900), uses_tls=True), b"0" * 32)
        made.nursery.start_soon(_drain_all, made.brokers["mq1"], None, made.proxies["mq1"])
        await trio.sleep(3)
        assert made.brokers["mq1"].is_slave
