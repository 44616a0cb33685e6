"""Name servers with clusterAuthenticationEnabled. `interop/each_request.py` has each request code."""

from __future__ import annotations

import logging
from contextlib import asynccontextmanager

import pytest
import trio

import trmq
from simulated.broker.secured import DENIED, INNER, PROTECTED, ROOT, SECURED, USERS, as_apache, user
from simulated.client.lab import NAMES, ClusterRig
from simulated.failover.group import until
from trmq.cluster_ops.moving import DrainOptions, MoveContext, drain_groups
from trmq.cluster_ops.survey.cluster import survey
from trmq.config import NamesrvConfig
from trmq.credentials import Credentials
from trmq.errors import ConfigError
from trmq.remoting import RemotingClient
from trmq.route import NameServer
from trmq.sim.world import World
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import WITH_PROXIES, ProxyEntry, ProxyPoll
from trmq.wire.codes import RequestCode
from trmq.wire.roster import DRAINED
from trmq.wire.signature import NONCE, Signer
from trmq_lab.reporter import Lines

AT = NAMES, 9876
PUT = RequestCode.PUT_KV_CONFIG, {"namespace": "n", "key": "k", "value": "v"}


@asynccontextmanager
async def cluster(*groups, names=PROTECTED, **keys):
    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        await lab.start_names(**names)
        for name in groups:
            await lab.start_broker(name, **SECURED | keys)
        yield lab
        nursery.cancel_scope.cancel()


def pool(lab, credentials=None):
    return RemotingClient(lab.world.host("client"), lab.nursery, credentials=credentials)


def routed_groups(lab, topic):
    return sorted(lab.name_servers["names"].registry.groups_with_topic(topic))


async def test_the_operator_changes_a_name_server_that_no_broker_has_ever_reached(autojump_clock, caplog):
    caplog.set_level(logging.INFO, "trmq.audit")
    async with cluster() as lab:
        for sender in None, Credentials("root", "guess"), Credentials("inner", "root-secret"), user("app"):
            assert (await pool(lab, sender).request(AT, *PUT)).code == DENIED
        assert lab.name_servers["names"].kv.get("n", "k") is None
        assert (await pool(lab, ROOT).request(AT, *PUT)).code == 0
        assert lab.name_servers["names"].kv.get("n", "k") == "v"
    (audited,) = [record.message for record in caplog.records if record.name == "trmq.audit"]
    assert 'user="root"' in audited


async def test_both_passwords_count_while_they_change(autojump_clock):
    second = {
        "second_init_authentication_user": '{"username":"root","password":"next"}',
        "second_inner_client_authentication_credentials": '{"accessKey":"inner","secretKey":"next"}',
    }
    async with cluster(names=PROTECTED | second) as lab:
        for sender in ROOT, INNER, Credentials("root", "next"), Credentials("inner", "next"):
            assert (await pool(lab, sender).request(AT, *PUT)).code == 0


async def test_no_answer_has_a_password_and_no_command_ends_the_protection(autojump_clock):
    async with cluster() as lab:
        operator = pool(lab, ROOT)
        assert b"-secret" not in (await operator.request(AT, RequestCode.GET_NAMESRV_CONFIG)).body
        for line in b"clusterAuthenticationEnabled=false", b"initAuthenticationUser=":
            assert (await operator.request(AT, RequestCode.UPDATE_NAMESRV_CONFIG, None, line)).code == DENIED


@pytest.mark.parametrize("needs_nonce", [False, True])
async def test_only_apaches_signature_can_be_replayed(autojump_clock, needs_nonce):
    async with cluster(names=PROTECTED | {"signature_nonce_required": needs_nonce}) as lab:
        raw = pool(lab)
        code, fields = PUT
        stamped = Signer(ROOT, (await raw.request(AT, RequestCode.TRMQ_NONCE)).ext[NONCE]).sign(code, dict(fields), b"")
        assert (await pool(lab).request(AT, code, stamped)).code == DENIED, "on another connection"
        assert [(await raw.request(AT, code, stamped)).code for _ in range(2)] == [0, DENIED]
        assert (await raw.request(AT, code, as_apache(fields))).code == (DENIED if needs_nonce else 0)


async def test_a_stranger_cannot_pose_as_a_proxy(autojump_clock):
    """The other proxies would name its address in their routes."""
    async with cluster() as lab:
        for sender in None, user("app"), INNER:
            entry = ProxyEntry(sender.access_key if sender else "stranger", 9900)
            await pool(lab, sender).request(AT, RequestCode.GET_BROKER_CLUSTER_INFO, {WITH_PROXIES: "true"}, encode_body(ProxyPoll(entry)))
        assert [entry.host for entry in lab.name_servers["names"]._proxies.alive(trio.current_time())] == ["inner"]


async def test_a_broker_with_another_secret_stays_out_of_the_routes_and_says_why(autojump_clock, caplog):
    async with cluster("a") as lab:
        await lab.start_broker("b", inner_client_authentication_credentials='{"accessKey":"inner","secretKey":"other"}')
        await lab.start_broker("c")
        assert routed_groups(lab, "TBW102") == ["a"]
    refusals = [record.message for record in caplog.records if record.message.startswith("not registered")]
    assert len(refusals) == 2
    assert all("innerClientAuthenticationCredentials" in line for line in refusals)


async def test_an_application_causes_no_refusal(autojump_clock, caplog):
    async with cluster("a") as lab:
        async with lab.connect("operator", credentials=ROOT) as mq:
            await mq.admin.access.create_user("app", user("app").secret_key)
            await mq.admin.access.allow("app", "*", "Pub", "Sub", "Get")
        async with lab.connect(credentials=user("app")) as mq, mq.producer() as producer:
            await producer.send("orders", b"paid", sharding_key="k")
            async with mq.consumer("orders", group="g", from_where="first") as consumer:
                assert (await anext(consumer)).body == b"paid"
            assert "orders" in await mq.admin.topics()
            await trio.sleep(120)
    assert not [record.message for record in caplog.records if record.name == "trmq.access"]


async def test_a_user_with_the_right_still_deletes_a_topic(autojump_clock):
    """The name server does not know this user, so the masters remove the route."""
    async with cluster("a", "b") as lab:
        async with lab.connect("operator", credentials=ROOT) as mq:
            for topic in "old", "kept":
                await mq.admin.create_topic(topic)
            for name in "ann", "bob":
                await mq.admin.access.create_user(name, user(name).secret_key)
            await mq.admin.access.allow("ann", "Topic:old", "All")
        assert (await pool(lab, user("ann")).request(AT, RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": "old"})).code == DENIED
        async with lab.connect(credentials=user("bob")) as mq:
            with pytest.raises(trmq.RemoteRefused):
                await mq.admin.delete_topic("old")
        assert routed_groups(lab, "old") == ["a", "b"]
        async with lab.connect(credentials=user("ann")) as mq:
            await mq.admin.delete_topic("old")
        assert (routed_groups(lab, "old"), routed_groups(lab, "kept")) == ([], ["a", "b"])


@pytest.mark.parametrize(("names", "left"), [(PROTECTED, ["b"]), ({}, ["a", "b"])])
async def test_a_master_removes_only_its_own_queues_and_only_where_no_tool_can(autojump_clock, names, left):
    """An earlier release's name server, and Apache's, would remove the queues of all groups."""
    async with cluster("a", "b", names=names) as lab, lab.connect(credentials=ROOT) as mq:
        await mq.admin.create_topic("T")
        await mq.admin._instance.ask(lab.brokers["a"].public_address, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        assert routed_groups(lab, "T") == left


async def test_a_master_that_was_cut_off_removes_the_route_later(autojump_clock):
    async with cluster("a") as lab, lab.connect(credentials=ROOT) as mq:
        await mq.admin.create_topic("T")
        lab.world.net.cut("broker-a", "names")
        await mq.admin._instance.ask(lab.brokers["a"].public_address, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}, timeout=5)
        await trio.sleep(lab.brokers["a"].registration.timeout_s + 1)
        lab.world.net.heal()
        await trio.sleep(60)
        assert (routed_groups(lab, "T"), routed_groups(lab, "TBW102")) == ([], ["a"])


async def test_only_the_registered_master_removes_its_groups_queues(autojump_clock):
    async with cluster("a") as lab:
        await pool(lab, INNER).request(AT, RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": "TBW102", "trmqBrokerName": "a"})
        assert routed_groups(lab, "TBW102") == ["a"]


async def test_a_delayed_refusal_does_not_hit_a_later_request(autojump_clock):
    """The topic's route goes while the refusal of its deletion waits. That request is then answered without a check."""
    async with cluster("a") as lab, lab.connect(credentials=ROOT) as mq:
        await mq.admin.create_topic("T")
        tool, (code, fields) = pool(lab), PUT
        for _ in range(25):
            await tool.request(AT, code, as_apache(fields, who=user("ann")))
        tool.connected(AT).oneway(RequestCode.DELETE_TOPIC_IN_NAMESRV, as_apache({"topic": "T"}, who=user("ann")))
        await trio.sleep(0.02)
        await mq.admin.delete_topic("T")
        assert (await tool.request(AT, code, as_apache(fields))).code == 0


async def test_a_drain_of_another_super_user_is_refused_before_it_changes_a_route(autojump_clock):
    async with cluster("a", "b") as lab:
        async with lab.connect("operator", credentials=ROOT) as mq:
            await mq.admin.create_topic("orders", queues=1)
            await mq.admin.access.create_user("ann", user("ann").secret_key, is_super=True)
        async with lab.connect(credentials=user("ann")) as mq:
            with pytest.raises(ConfigError, match="nothing was changed"):
                await drain_groups(MoveContext(mq, Lines()), ["a"], DrainOptions())
            assert {queue.broker_name for queue in (await mq.admin.route("orders")).publish} == {"a", "b"}
        async with lab.connect("operator", credentials=ROOT) as mq:
            await drain_groups(MoveContext(mq, Lines()), ["a"], DrainOptions())
        assert lab.name_servers["names"].kv.get(DRAINED, "a")


async def test_strangers_that_hold_all_connections_do_not_keep_a_broker_out(autojump_clock):
    async with cluster("a", names=PROTECTED | {"connections_max": 8}) as lab:
        for _ in range(20):
            await pool(lab).request(AT, RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "TBW102"})
        assert routed_groups(lab, "TBW102") == ["a"]
        await lab.start_broker("b", **SECURED)
        await until(lambda: routed_groups(lab, "TBW102") == ["a", "b"], 5)


def test_the_key_without_the_brokers_secret_is_refused():
    with pytest.raises(ConfigError, match="needs innerClientAuthenticationCredentials"):
        NameServer(World(1).host("names"), NamesrvConfig(cluster_authentication_enabled=True))


@pytest.mark.parametrize(
    ("keys", "code"),
    [
        ({}, 0),  # a round of securing a cluster, in which some brokers do not sign yet
        ({"authentication_enabled": True}, DENIED),
        (USERS, DENIED),
        (USERS | {"cluster_authentication_enabled": False}, 0),
    ],
)
async def test_the_protection_follows_the_users_unless_it_is_declined(autojump_clock, keys, code):
    async with cluster(names={"inner_client_authentication_credentials": USERS["inner_client_authentication_credentials"]} | keys) as lab:
        assert (await pool(lab).request(AT, *PUT)).code == code


OLDER = ["clusterAuthenticationEnabled=true"]


@pytest.mark.parametrize(("names", "keys", "advised"), [({}, SECURED, OLDER), (PROTECTED, SECURED, []), ({}, {}, [])])
async def test_the_status_names_the_open_name_servers_of_brokers_with_users(autojump_clock, names, keys, advised):
    async with cluster(names=names) as lab:
        await lab.start_broker("a", **keys)
        async with lab.connect(credentials=ROOT) as mq:
            (group,) = await survey(mq, None)
    assert [key for key in OLDER for sentence in group.get("advice", ()) if key in sentence] == advised
    assert (group["problems"], "warnings" in group) == ([], False), "--check and --strict still pass"
