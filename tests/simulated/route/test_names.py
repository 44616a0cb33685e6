"""What a name server with users tells of the names of topics, directly and through a proxy, and whose reports it takes."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager

import pytest
import trio

import trmq
from simulated.broker.secured import DENIED, PROTECTED, ROOT, SECURED, USERS, as_apache, user
from simulated.client.lab import NAMES
from simulated.relay.rig import PORT, cluster
from trmq.client.core.master_check import MasterCheck, unreached_masters
from trmq.common.guesses import BURST_S, REFUSALS_A_SECOND
from trmq.credentials import Credentials
from trmq.remoting import RemotingClient
from trmq.route.access import LISTS
from trmq.wire.codes import RequestCode
from trmq.wire.names import is_system_topic
from trmq.wire.roster import ROSTER, UNREACHED

AT = NAMES, 9876
ALL_TOPICS = RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER
BINDING = "kombu||170e51976e7d|0|tasks|topic|1|audit|feed"
TOPICS = {"orders", "orders-secret", "payroll", "kombu-celery", BINDING, "%RETRY%billing", "%DLQ%billing", "%RETRY%audit"}


@asynccontextmanager
async def with_topics(*rights: str, groups: str = "a", keys: dict = SECURED, names: dict = PROTECTED):
    """A cluster with `TOPICS` and the user "app". Each right is a resource and its actions, after a "!" for a Deny."""
    async with cluster(**names) as lab:
        for name in groups:
            await lab.start_broker(name, **keys)
        async with direct(lab, ROOT) as mq:
            for topic in sorted(TOPICS):
                await mq.admin.create_topic(topic, queues=1)
            await mq.admin.access.create_user("app", user("app").secret_key)
            for right in rights:
                give = mq.admin.access.deny if right.startswith("!") else mq.admin.access.allow
                await give("app", *right.removeprefix("!").split())
        yield lab


def direct(lab, credentials):
    return trmq.connect(f"{NAMES}:9876", host=lab.world.host("client"), credentials=credentials)


def pool(lab, credentials=None):
    return RemotingClient(lab.world.host("client"), lab.nursery, credentials=credentials)


async def listed(lab, credentials) -> set[str]:
    async with direct(lab, credentials) as mq:
        return TOPICS.intersection(await mq.admin.topics())


@pytest.mark.parametrize(
    ("rights", "seen"),
    [
        ([], set()),
        (["Topic:orders Pub"], {"orders"}),
        (["Topic:orders* Sub", "!Topic:orders-secret All"], {"orders"}),
        (["Topic:* Pub", "!Topic:o* Pub", "!Topic:k* All", "!Topic:%DLQ%* All"], {"payroll"}),
        (["Group:billing Sub"], {"%RETRY%billing", "%DLQ%billing"}),
        (["Topic:kombu-celery Pub"], {"kombu-celery", BINDING}),
        (["Topic:* List", "!Topic:payroll All"], TOPICS),  # as the broker's own list
        (["Cluster:C Get"], TOPICS),
    ],
)
async def test_a_user_sees_the_topics_that_it_has_a_right_on(autojump_clock, rights, seen):
    async with with_topics(*rights) as lab:
        assert await listed(lab, user("app")) == seen
        assert await listed(lab, ROOT) == TOPICS


async def test_a_user_without_a_right_still_sees_that_brokers_are_registered(autojump_clock):
    """kombu_trmq takes an empty list for a name server that has just started."""
    async with with_topics() as lab, direct(lab, user("app")) as mq:
        assert any(map(is_system_topic, await mq.admin.topics()))


@pytest.mark.parametrize("sender", [None, Credentials("app", "guess"), Credentials("root", "guess"), user("nobody")])
async def test_no_list_is_served_without_a_user(autojump_clock, sender):
    async with with_topics("* All") as lab:
        await lab.start_proxy(**USERS)
        for address in AT, (lab.ip("proxy"), PORT):
            answers = [await pool(lab, sender).request(address, code, {"cluster": "C"}) for code in LISTS]
            assert {(answer.code, bytes(answer.body)) for answer in answers} == {(DENIED, b"")}


@pytest.mark.parametrize("keys", [{}, USERS], ids=["without users", "of a machine"])
async def test_both_kinds_of_signature_get_the_list_through_a_proxy(autojump_clock, keys):
    async with with_topics("Topic:orders Pub") as lab:
        await lab.start_proxy(**keys)
        async with lab.connect(credentials=user("app")) as mq:
            assert TOPICS.intersection(await mq.admin.topics()) == {"orders"}
        answer = await pool(lab).request((lab.ip("proxy"), PORT), ALL_TOPICS, as_apache({}, who=user("app")))
        assert TOPICS.intersection(json.loads(bytes(answer.body))["topicList"]) == {"orders"}


async def test_a_disabled_user_gets_no_list(autojump_clock):
    async with with_topics("* All") as lab:
        app = pool(lab, user("app"))
        assert (await app.request(AT, ALL_TOPICS)).code == 0
        async with direct(lab, ROOT) as mq:
            await mq.admin.access.update_user("app", enabled=False)
        assert (await app.request(AT, ALL_TOPICS)).code == DENIED


async def test_a_signature_without_a_nonce_gets_no_list_where_nonces_are_required(autojump_clock):
    async with with_topics("* All", names=PROTECTED | {"signature_nonce_required": True}) as lab:
        assert (await pool(lab).request(AT, ALL_TOPICS, as_apache({}, who=user("app")))).code == DENIED
        assert await listed(lab, user("app")) == TOPICS


async def test_guesses_are_slowed_down_also_if_they_come_at_once(autojump_clock):
    count = 60
    async with with_topics() as lab:
        guesser = pool(lab)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(count):
                fields = as_apache({}, who=Credentials("app", str(number)))
                nursery.start_soon(lambda fields=fields: guesser.request(AT, ALL_TOPICS, fields, timeout=60))
        assert trio.current_time() - began >= count / REFUSALS_A_SECOND - BURST_S - 0.2


async def test_a_silent_broker_group_keeps_no_user_from_its_list(autojump_clock):
    async with with_topics("Topic:orders Pub", groups="ab") as lab:
        lab.world.net.cut("broker-a", "names")
        assert await listed(lab, user("app")) == {"orders"}


async def test_without_a_broker_a_user_is_told_to_try_again_and_the_operator_is_served(autojump_clock):
    async with cluster(**PROTECTED) as lab:
        with pytest.raises(trmq.ConnectionLost, match="no registered broker can check your user"):
            await listed(lab, user("app"))
        assert await listed(lab, ROOT) == set()


async def test_the_list_stays_open_while_the_brokers_have_no_users(autojump_clock):
    async with with_topics(keys=USERS | {"init_authentication_user": ""}) as lab:
        assert await listed(lab, None) == TOPICS


async def test_the_roster_names_no_topic_and_still_tells_of_a_group_that_is_down(autojump_clock):
    async with with_topics(groups="ab") as lab:
        await trio.sleep(5)
        lab.brokers["b"].stop()
        await trio.sleep(5)
        assert "payroll" in lab.name_servers["names"].kv.get(ROSTER, "b")
        one = await pool(lab).request(AT, RequestCode.GET_KV_CONFIG, {"namespace": ROSTER, "key": "b"})
        whole = await pool(lab).request(AT, RequestCode.GET_KVLIST_BY_NAMESPACE, {"namespace": ROSTER})
        assert "payroll" not in one.ext["value"] + bytes(whole.body).decode()
        async with direct(lab, None) as mq:
            roster = await mq.admin.name_servers.roster()
        assert roster.homes("payroll") == {"a", "b"}
        assert roster.homes("other") == set()
        assert roster.write_queues("b", "payroll") == 1


@pytest.mark.parametrize(("sender", "reported"), [(user("app"), ["a"]), (None, [])])
async def test_any_user_reports_an_unreached_master_and_no_proxy_is_logged_as_an_intruder(autojump_clock, caplog, sender, reported):
    async with with_topics() as lab, direct(lab, ROOT) as mq:
        host = lab.world.host("sidecar")
        lab.nursery.start_soon(MasterCheck(host, [f"{NAMES}:9876"], sender).run)
        await trio.sleep(5)
        lab.world.net.cut("sidecar", "broker-a")
        await trio.sleep(30)
        assert list(await unreached_masters(mq.admin.name_servers, host.wall_ms())) == reported
        lab.world.net.heal()
        await trio.sleep(30)
        assert await unreached_masters(mq.admin.name_servers, host.wall_ms()) == {}
    assert not [record.message for record in caplog.records if record.name == "trmq.access"]


async def test_a_user_cannot_fill_the_table_with_reports(autojump_clock):
    async with with_topics() as lab:
        for key, value in ("no-group", "x"), ("a", "x" * 10_000):
            await pool(lab, user("app")).request(AT, RequestCode.PUT_KV_CONFIG, {"namespace": UNREACHED, "key": key, "value": value})
        assert not lab.name_servers["names"].kv.namespace(UNREACHED)


@pytest.mark.parametrize("port", [PORT, PORT + 10], ids=["for lookups", "for the master"])
async def test_strangers_that_hold_all_connections_of_a_proxy_keep_no_user_out(autojump_clock, port):
    async with with_topics("Topic:orders Pub") as lab:
        await lab.start_proxy(connections_max=12)
        master = lab.ip("proxy"), PORT + 10
        served = pool(lab, ROOT)
        assert (await served.request(master, RequestCode.GET_BROKER_CONFIG)).code == 0
        connection = served.connected(master)
        for code in [RequestCode.GET_ROUTEINFO_BY_TOPIC, RequestCode.TRMQ_NONCE] * 10:
            await pool(lab).request((lab.ip("proxy"), port), code, {"topic": "orders"})
        async with lab.connect(credentials=user("app")) as mq, mq.producer() as producer:
            assert (await producer.send("orders", b"paid")).status.name == "SEND_OK"
        assert served.connected(master) is connection
