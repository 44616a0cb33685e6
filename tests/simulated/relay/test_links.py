"""The ports of the brokers at a simulated proxy."""

from __future__ import annotations

import logging
from contextlib import suppress

import pytest
import trio

import trmq
from simulated.broker.harness import bodies, send_header
from simulated.client.lab import NAMES, take
from simulated.failover.group import Group
from simulated.grpc_proxy.secured import ANN, INNER, ROOT
from simulated.relay.rig import BOTH, MASTER_PORT, PORT, SECOND_NAMES, answers, cluster, pull, raw
from simulated.tls.certificates import Authority
from simulated.tls.peers import Balancer, is_closed
from trmq.common.record import decode_records
from trmq.config import BrokerConfig
from trmq.relay import Relay
from trmq.relay.destination import DOUBT_S
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_request
from trmq.wire.proxy_protocol import encode_header

BALANCER, FAR_CLIENT = "10.7.0.5", ("10.200.0.1", 50000)
TRUSTED = {"proxy_protocol_trusted_addresses": "10.6.0.1"}
SEND = send_header("T", "")


def warnings(caplog, logger: str = "trmq") -> list[str]:
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING and one.name.startswith(logger)]


# --- groups and their masters


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["consumer", "simple_consumer"])
async def test_a_manual_group_is_consumed_without_its_master_and_takes_sends_when_it_returns(autojump_clock, kind):
    async with cluster() as lab:
        await lab.start_master()
        await lab.start_slave()
        await lab.start_proxy()
        async with lab.connect() as mq, mq.producer() as producer:
            await mq.admin.create_topic("T", queues=1)
            async with getattr(mq, kind)("T", group="g", from_where="first") as consumer:
                await producer.send("T", b"first")
                assert [one.body for one in await take(consumer, 1)] == [b"first"]
            await producer.send("T", b"second")
            await trio.sleep(15)
            lab.crash()
            async with getattr(mq, kind)("T", group="g", from_where="first") as consumer:
                assert [one.body for one in await take(consumer, 1, within=10)] == [b"second"]
                await trio.sleep(3)
                assert [one.perm for one in (await lab.route(topic="T")).queue_datas] == [4]
                assert (await (await lab.client()).send()).code == ResponseCode.SERVICE_NOT_AVAILABLE
                await lab.start_master()
                assert (await lab.reached())["brokerId"] == "0"
                await producer.send("T", b"third")
                assert [one.body for one in await take(consumer, 1, within=10)] == [b"third"]


@pytest.mark.slow
async def test_a_name_server_that_is_cut_off_from_the_brokers_holds_no_connection_at_a_former_master(autojump_clock):
    async with cluster() as lab:
        await lab.start_names("second", SECOND_NAMES)
        group = Group(lab, "vote", 3, BOTH)
        for name in group.names:
            await group.start(name)
        await lab.start_proxy(**BOTH)
        for name in group.names:
            group.cut(name, "names")
        for _ in range(2):
            group.crash(former := await group.master())
            assert (await (await lab.client()).send()).code == ResponseCode.SUCCESS
            await group.start(former)
        lab.world.net.cut("proxy", "second")
        await trio.sleep(5)
        assert (await (await lab.client()).send()).code == ResponseCode.SUCCESS


async def test_links_outlast_a_name_server_that_returns_empty_after_an_hour(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        lab.world.host("names").crash("kill")
        lab.world.net.cut("broker-a", "names")
        await trio.sleep(0.1)
        autojump_clock.jump(3600)
        await trio.sleep(1)
        client = await lab.client()
        await client.send()
        await lab.start_names()
        await trio.sleep(5)
        assert (await client.send()).code == ResponseCode.SUCCESS


async def test_only_a_link_that_the_master_has_ended_delays_the_next(autojump_clock):
    async def wait_of_a_send() -> float:
        await trio.sleep(0.01)
        began = trio.current_time()
        await answers(stream := await raw(lab, encode_request(310, 1, SEND, b"x")), 1)
        await stream.aclose()
        return trio.current_time() - began

    async with cluster("a") as lab:
        await lab.start_proxy()
        assert await wait_of_a_send() + await wait_of_a_send() < 0.01
        await (await lab.client()).send()
        lab.world.net.reset("proxy", "broker-a")
        assert await wait_of_a_send() == pytest.approx(DOUBT_S)


async def test_a_master_that_is_reached_again_is_used_only_after_the_name_servers_were_asked(autojump_clock):
    """It may have rebooted as a slave."""
    async with cluster("a") as lab:
        await lab.start_proxy()
        lab.world.net.refused.add(address := (lab.ip("broker-a"), 10911))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lab.reached)
            await trio.sleep(0.6)
            lab.world.net.refused.remove(address)
            reached_at = trio.current_time()
        assert DOUBT_S < trio.current_time() - reached_at < 3 * DOUBT_S


@pytest.mark.parametrize(
    ("language", "kind", "served"), [("JAVA", "TAG", True), ("JAVA", "SQL92", False), ("GO", "TAG", False), ("PYTHON", "TAG", False)]
)
async def test_only_a_push_consumer_that_filters_by_itself_is_served_before_its_heartbeat(autojump_clock, language, kind, served):
    async with cluster("a") as lab:
        await lab.start_proxy()
        client = await lab.client()
        await client.send(body=b"one", properties={"TAGS": "x"})
        request = pull(language=language, sys_flag=0, subscription=None, sub_version=1, expression_type=kind)
        (answer,) = await answers(await raw(lab, request), 1)
        assert (answer.code, bodies(answer)) == ((0, [b"one"]) if served else (ResponseCode.SUBSCRIPTION_NOT_EXIST, []))
        await client.heartbeat("g", {"T": "y"})
        assert bodies((await answers(await raw(lab, request), 1))[0]) == []


# --- ports and limits


async def test_the_vip_port_leads_to_the_brokers_vip_port(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        lab.world.net.refused.add((lab.ip("broker-a"), 10911))
        assert (await lab.reached(MASTER_PORT - 2))["brokerName"] == "a"
        assert await lab.reached(MASTER_PORT) == {}


@pytest.mark.parametrize("below", [0, 2])
async def test_no_route_names_a_busy_port_until_it_is_free(autojump_clock, caplog, below):
    async with cluster("a", "b") as lab:
        (stranger,) = await lab.world.host("proxy").listen(("", MASTER_PORT - below))
        proxy = await lab.start_proxy()
        assert await lab.ports() == {("b", 0): PORT + 30}
        assert proxy.problem() == ""
        (line,) = warnings(caplog, "trmq.relay")
        assert f"broker 0 of a, which needs the ports {MASTER_PORT - 2} and {MASTER_PORT}" in line
        await stranger.aclose()
        await trio.sleep(1)
        assert (await lab.ports(), proxy.problem()) == ({("a", 0): MASTER_PORT, ("b", 0): PORT + 30}, "")


async def test_a_proxy_without_any_masters_port_is_not_ready(autojump_clock):
    async with cluster("a") as lab:
        (stranger,) = await lab.world.host("proxy").listen(("", MASTER_PORT))
        proxy = await lab.start_proxy()
        assert "cannot be opened" in proxy.problem()
        await stranger.aclose()
        await trio.sleep(1)
        assert proxy.problem() == ""


async def test_an_admin_command_does_not_reach_another_broker_on_the_proxys_machine(autojump_clock):
    async with cluster() as lab:
        for name in "ab":
            await lab.start_broker(name, admin_listen_port=10915)
        keys = BrokerConfig(bind_address="0.0.0.0", namesrv_addr=lab.brokers["a"].config.namesrv_addr, remoting_listen_port=PORT)
        await lab.nursery.start(Relay(lab.world.host("broker-a"), keys).run)
        await trio.sleep(1)  # simulated: its ports open
        async with trmq.connect(f"{lab.ip('broker-a')}:{PORT}", host=lab.world.host("client")) as mq:
            with pytest.raises(trmq.TrmqError, match="not the admin listener"):
                await mq.admin.update_broker_config(f"{lab.ip('broker-a')}:{PORT + 30}", {"fileReservedTime": "1"})
        assert lab.brokers["a"].config.file_reserved_time == 72


async def test_many_route_requests_at_once_wait_instead_of_failing(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy(requests_in_flight_max=4)
        client, codes = await lab.client(PORT), []

        async def ask():
            codes.append((await client.ask(105, {"topic": "TBW102"})).code)

        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(ask)
        assert codes == [0] * 30


@pytest.mark.parametrize("limit", [6, 7])
async def test_a_full_proxy_refuses_with_one_log_line_and_serves_again_when_a_client_leaves(autojump_clock, caplog, limit):
    async with cluster("a") as lab:
        await lab.start_proxy(connections_max=limit)
        streams = [await raw(lab, encode_request(310, 1, SEND, b"x")) for _ in range(2)]
        kept = await lab.client()
        await kept.send()
        caplog.clear()
        assert [await lab.reached() for _ in range(3)] == [{}] * 3
        (line,) = warnings(caplog)
        assert f"there are {limit} connections, the limit" in line
        assert (await kept.send()).code == 0
        await streams[0].aclose()
        await trio.sleep(0.1)
        assert await lab.reached()


async def test_a_client_that_does_not_read_slows_the_broker_and_nobody_else(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        client, body = await lab.client(), bytes(range(256)) * 400
        await client.send(body=body)
        stream = await raw(lab, *(pull(opaque) for opaque in range(20)))
        await trio.sleep(5)
        (from_broker,) = [one for one in lab.world.host("proxy").streams if one.remote[1] == 10911 and one._in.size]
        assert from_broker._in.size == from_broker._in.window
        assert (await client.send("U")).code == 0
        assert [(one.opaque, bodies(one)) for one in await answers(stream, 20)] == [(opaque, [body]) for opaque in range(20)]


# --- security


async def test_tls_passes_unchanged_from_the_client_to_the_broker(autojump_clock, tmp_path):
    """The broker's certificate must name the proxy's address."""
    ca = Authority(tmp_path / "ca")
    async with cluster(**ca.mutual(NAMES)) as lab:
        await lab.start_broker(**ca.mutual(lab.ip("proxy")))
        await lab.start_proxy(**ca.mutual(lab.ip("proxy")))
        async with lab.connect(tls=ca.client()) as mq, mq.producer() as producer:
            await producer.send("T", b"secret")
            async with mq.consumer("T", group="g", from_where="first") as consumer:
                assert [one.body for one in await take(consumer, 1)] == [b"secret"]
        assert await lab.reached() == {}
        with pytest.raises(trmq.ConnectionLost):
            await lab.route()


async def test_the_broker_judges_the_signature_and_the_address_of_the_real_client(autojump_clock):
    async with cluster() as lab:
        lab.world.host("proxy", "10.6.0.1")
        await lab.start_broker(
            authentication_enabled=True,
            authorization_enabled=True,
            **TRUSTED,
            inner_client_authentication_credentials=INNER["innerClientAuthenticationCredentials"],
        )
        await lab.start_proxy(send_proxy_protocol=True)
        async with lab.connect("admin", credentials=ROOT) as root:
            await root.admin.create_topic("T", queues=1)
            await root.admin.access.create_user(ANN.access_key, ANN.secret_key)
            await root.admin.access.allow("ann", "Topic:T", "Pub", source_ips=[lab.ip("desk")])
            for host, credentials in (("home", ANN), ("desk", trmq.Credentials("ann", "wrong")), ("desk", None)):
                async with lab.connect(host, credentials=credentials) as mq, mq.producer() as producer:
                    with pytest.raises(trmq.TrmqError):
                        await producer.send("T", b"refused")
            async with lab.connect("desk", credentials=ANN) as mq, mq.producer() as producer:
                assert (await producer.send("T", b"allowed")).offset == 0
            async with root.consumer("T", group="g", from_where="first") as consumer:
                await take(consumer, 1)
                assert [one["clientAddr"].partition(":")[0] for one in await root.admin.members("g")] == [lab.ip("admin")]


async def test_a_balancers_header_names_the_client_to_the_broker_and_the_balancer_in_routes(autojump_clock):
    async with cluster() as lab:
        lab.world.host("proxy", "10.6.0.1")
        await lab.start_broker(**TRUSTED)
        await lab.start_proxy(send_proxy_protocol=True, proxy_protocol_trusted_addresses=BALANCER)
        header = encode_header(FAR_CLIENT, (BALANCER, 30000))
        balancer = Balancer(lab.world.host("balancer", BALANCER), header[:5], header[5:])
        client = await lab.client(host=balancer)
        await client.send()
        assert [one.born_host for one in decode_records((await client.pull()).body)] == [FAR_CLIENT]
        route = await (await lab.client(PORT, host=balancer)).ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "TBW102"})
        assert f"{BALANCER}:30010".encode() in route.body


FORGED = encode_header(FAR_CLIENT, (BALANCER, 30010))


@pytest.mark.parametrize(
    ("ip", "pieces"),
    [("10.8.0.5", [FORGED]), ("10.8.0.5", [b"P", b"ROXY UNKNOWN\r\n"]), (BALANCER, [FORGED * 2]), (BALANCER, [FORGED] * 2)],
)
async def test_a_clients_own_header_does_not_reach_a_broker_that_trusts_the_proxy(autojump_clock, caplog, ip, pieces):
    async with cluster() as lab:
        lab.world.host("proxy", "10.6.0.1")
        broker = await lab.start_broker(**TRUSTED)
        await lab.start_proxy(proxy_protocol_trusted_addresses=BALANCER)
        stream = await lab.world.host(ip, ip).connect((lab.ip("proxy"), MASTER_PORT))
        with suppress(trio.BrokenResourceError):
            for piece in (*pieces, encode_request(310, 1, SEND, b"x")):
                await stream.send_all(piece)
                await trio.sleep(0.1)
        assert await is_closed(stream, 1)
        assert broker.store.max_phy == 0
        (line,) = warnings(caplog, "trmq.relay")
        assert "proxyProtocolTrustedAddresses" in line


async def test_a_connection_that_says_nothing_bothers_no_broker_and_is_closed(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy(server_channel_max_idle_time_seconds=5)
        stream = await raw(lab)
        await trio.sleep(1)
        assert all(one.remote[0] != lab.ip("proxy") for one in lab.world.host("broker-a").streams)
        assert await is_closed(stream, 5)
