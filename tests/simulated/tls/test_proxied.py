"""A broker behind a balancer that sends the PROXY protocol, on the simulated network."""

from __future__ import annotations

import logging

import pytest
import trio

from simulated.broker.harness import Client, running
from simulated.grpc_proxy.rig import refused
from simulated.grpc_proxy.secured import ANN, guarded
from simulated.tls.peers import Balancer, is_closed
from trmq import ConnectionLost, Tls
from trmq.common.record import decode_records
from trmq.config import BrokerConfig, load_broker
from trmq.errors import ConfigError
from trmq.remoting import RemotingClient, parse_address
from trmq.sim.world import World
from trmq.tls import client_host, grpc_host, proxied, server_host
from trmq.wire.codes import RequestCode
from trmq.wire.proxy_protocol import encode_header
from trmq_lab.grpc_client import GrpcClient

KEY = "proxyProtocolTrustedAddresses"
BALANCER, STRANGER, CLIENT = "10.7.0.5", "10.8.0.5", ("10.200.0.1", 50000)
TRUSTING = {"proxy_protocol_trusted_addresses": "fd00::1; 10.7.0.0/16"}
HEADER = encode_header(CLIENT, (BALANCER, 20911))


async def client_at(lab, nursery, ip, *pieces, port=10911, tls=False):
    remoting = RemotingClient(client_host(Balancer(lab.world.host(ip, ip), *pieces), tls), nursery)
    return Client(await remoting.connection((lab.world.host("broker").ip, port)), [], "client")


async def born_host(lab, client):
    offset = int((await client.send()).ext["queueOffset"])
    (record,) = decode_records((await (await lab.client()).pull(offset=offset)).body)
    return record.born_host


@pytest.mark.parametrize("port", [10911, 10909, 10999])
@pytest.mark.parametrize("tls", [False, Tls(verify=False)], ids=["plain", "tls"])
async def test_each_port_for_clients_shows_the_real_client(autojump_clock, nursery, ca, port, tls):
    keys = TRUSTING | (ca.server("mq", tls_mode="permissive") if tls else {})
    async with running(listen_port=10911, admin_listen_port=10999, **keys) as lab:
        client = await client_at(lab, nursery, BALANCER, HEADER[:3], HEADER[3:20], HEADER[20:], port=port, tls=tls)
        assert await born_host(lab, client) == CLIENT
        await client.heartbeat("G")
        listed = await (await lab.client()).ask(RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "G"})
        assert b"10.200.0.1:50000" in listed.body


@pytest.mark.parametrize(("ip", "pieces"), [(BALANCER, ()), (BALANCER, (b"PROXY UNKNOWN\r\n",)), (STRANGER, ())])
async def test_without_a_named_client_the_peer_is_the_client(autojump_clock, nursery, ip, pieces):
    async with running(listen_port=10911, **TRUSTING) as lab:
        client = await client_at(lab, nursery, ip, *pieces)
        await trio.sleep(2 * proxied.HEADER_S)  # a client may connect long before its first request
        assert (await born_host(lab, client))[0] == ip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "ip", "first"), [({}, BALANCER, HEADER), (TRUSTING, STRANGER, b"PROXY UNKNOWN\r\n"), (TRUSTING, BALANCER, HEADER * 2)]
)
@pytest.mark.parametrize("mode", ["disabled", "permissive", "enforcing"])
async def test_a_header_that_is_not_trusted_is_refused_and_logged_once(autojump_clock, nursery, ca, caplog, keys, ip, first, mode):
    """The second of two headers comes from the client."""
    async with running(listen_port=10911, **keys, **ca.server("mq", tls_mode=mode)) as lab:
        caplog.clear()
        for _ in range(3):
            with pytest.raises(ConnectionLost):
                await (await client_at(lab, nursery, ip, first)).send()
    (line,) = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert KEY in line


@pytest.mark.parametrize("first", [HEADER[:-1], b"PROXY " + b"x" * 200])
async def test_a_slow_or_endless_header_delays_nobody_and_is_closed(autojump_clock, nursery, caplog, first):
    async with running(listen_port=10911, **TRUSTING) as lab:
        stream = await Balancer(lab.world.host(BALANCER, BALANCER), first).connect((lab.world.host("broker").ip, 10911))
        with trio.fail_after(1):
            assert await born_host(lab, await client_at(lab, nursery, BALANCER, HEADER)) == CLIENT
        assert await is_closed(stream, proxied.HEADER_S + 1)
    assert "header cannot be read" in caplog.text


@pytest.mark.parametrize(("key", "taken"), [("listenPort", True), ("haListenPort", False), ("dLegerPeers", False)])
async def test_only_ports_for_clients_take_a_header_and_no_byte_behind_it_is_lost(autojump_clock, key, taken):
    world = World(1)
    host = server_host(world.host("server"), BrokerConfig(**TRUSTING))
    (listener,) = await host.listen((host.ip, 1000), key=key)
    await (await Balancer(world.host(BALANCER, BALANCER), HEADER + b"abc", b"de").connect((host.ip, 1000))).aclose()
    stream, data = await listener.accept(), b""
    while more := await stream.receive_some(2):
        assert len(more) <= 2
        data += more
    assert (data, host.ends(stream)[1][0]) == ((b"abcde", CLIENT[0]) if taken else (HEADER + b"abcde", BALANCER))


def test_the_grpc_port_of_a_broker_has_one_layer_and_a_server_without_the_key_none():
    """A second layer would take a client's own header."""
    host, config = World(1).host("server"), BrokerConfig(tls_mode="disabled", **TRUSTING)
    assert grpc_host(server_host(host, config), config).below is host
    assert server_host(host, BrokerConfig()) is host


async def test_a_policy_judges_the_real_address_of_a_grpc_client(autojump_clock, seed):
    async with guarded(seed, **{KEY: BALANCER}) as (rig, direct):
        await rig.admin.access.allow("ann", "Topic:T", "Pub", source_ips=[CLIENT[0]])
        host = Balancer(rig.cluster.world.host(BALANCER, BALANCER), HEADER)
        client = GrpcClient(host, parse_address(rig.cluster.address("proxy")), rig.nursery, "two")
        client.sign(ANN)
        await client.send("T", b"x")
        with refused("FORBIDDEN"):
            await direct.send("T", b"y")
        assert [message.body for message in await rig.stored("T")] == [b"x"]


@pytest.mark.parametrize("text", ["balancer.example", "10.7.0.5/16", "10.7.0.5:80"])
def test_the_key_takes_only_addresses_and_networks(text):
    with pytest.raises(ConfigError, match=KEY):
        load_broker(environment={}, flags={KEY: text})
