"""What a user may do: every line of the request table, the order of entries, and resources in bodies and records."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, running
from simulated.broker.secured import DENIED, ROOT, SECURED, create, grant, member, signing, user
from trmq.broker.services.access.policy import SUPER, Entry, Need, Policy, on_topic
from trmq.broker.serving.server import rules
from trmq.broker.serving.server.requests import REQUESTS
from trmq.wire.codes import RequestCode

EVERYTHING = {"topic": "T", "consumerGroup": "g", "group": "g", "groupName": "g", "clientId": "c", "clientID": "c"}
NESTED = {
    "consumerDataSet": [{"groupName": "g", "subscriptionDataSet": [{"topic": "T"}]}],
    "mqSet": [{"topic": "T", "brokerName": "b", "queueId": 0}],
    "subscriptionData": {"topic": "T"},
    "topicConfigList": [{"topicName": "T"}],
    "acks": [{"t": "T", "c": "g", "b": ""}],
    "subscriptionSet": [{"action": "COMPLETE_ADD", "topic": "T", "group": "g"}],
    "groupConfigList": [{"groupName": "g"}],
    "topicList": ["T"],
    "groupNameList": ["g"],
}
FREE = {RequestCode.UNREGISTER_CLIENT, RequestCode.NOTIFY_BROKER_ROLE_CHANGED, RequestCode.TRMQ_GET_VISIBLE_NAMES}
IN_RECORD = {RequestCode.END_TRANSACTION, RequestCode.RESUME_CHECK_HALF_MESSAGE}
"""A test of their own covers these."""


def filled(header: Any) -> dict[str, str]:
    """Fields that name the topic T and the group g wherever the header can."""
    fields = msgspec.structs.fields(header) if header else ()
    named = {one.encode_name: "T" if "topic" in one.name else "g" for one in fields if one.name in rules.FIELDS}
    return {one.encode_name: "0" for one in fields if one.required} | named


@pytest.mark.slow
async def test_each_line_needs_the_rights_that_it_names(autojump_clock: MockClock) -> None:
    """A new line with topics or groups fails here until `server/rules.py` lists it."""
    body = msgspec.json.encode(EVERYTHING | NESTED)
    async with running(**SECURED) as lab:
        await (await signing(lab, ROOT)).send("T")
        rights = {"none": [], "topic": ["Topic:T All"], "group": ["Group:g All"], "both": ["Topic:T All", "Group:g All"]}
        rights |= {"cluster": ["Cluster:C All"], "all": ["* All"], "others": ["Topic:U All", "Group:h All", "Cluster:D All"]}
        clients = {name: await member(lab, name, *entries) for name, entries in rights.items()} | {"unsigned": await lab.client()}
        for code, request in REQUESTS.items():
            if code in FREE | IN_RECORD:
                continue
            passed = set()
            for name, client in clients.items():
                before = lab.broker.guard.report()
                if code != RequestCode.VIEW_MESSAGE_BY_ID:  # the others need not change anything
                    lab.broker.round.handlers[code] = lambda broker, conn, command: None
                client.conn.oneway(code, filled(request.header), body)
                await trio.sleep(0.1)
                passed |= {name} if lab.broker.guard.report() == before else set()
            named = {"all"} if request.action == "List" else {"all", request.resource, "both"}
            assert passed == {"super": set(), "cluster": {"all", "cluster"}}.get(request.resource, named), request


def test_a_new_line_needs_a_super_user_until_it_is_listed() -> None:
    line = REQUESTS[RequestCode.GET_TOPIC_CONFIG]._replace(code=RequestCode.GET_KV_CONFIG)
    assert list(rules.rule_of(line, "C").needs({"topic": "T"})) == [SUPER]


def test_the_most_exact_entry_decides() -> None:
    order = [(default, resource) for default in (False, True) for resource in ("Topic:abc", "Topic:abc*", "Topic:a*", "Topic:*", "*")]
    useless = [Entry("Topic:abcd*", ("All",), True), Entry("Group:*", ("All",), True), Entry("Topic:ab", ("All",), True)]
    for first in range(len(order) + 1):
        for allows in (True, False):
            entries = [Entry(name, ("Pub",), allows == (at == 0), (), kind) for at, (kind, name) in enumerate(order[first:])]
            policy = Policy([*reversed(entries), *useless])
            assert policy.allows(Need(("Pub",), "Topic:abc"), "10.0.0.1") == (allows and bool(entries))
            assert not policy.allows(Need(("Sub",), "Topic:abc"), "10.0.0.1")


@pytest.mark.parametrize(("ip", "allowed"), [("10.1.2.3", True), ("::ffff:10.1.2.3", True), ("10.2.0.1", False), ("fe80::1%eth0", True)])
def test_an_entry_may_be_limited_to_networks(ip: str, allowed: bool) -> None:
    assert Policy([Entry("*", ("All",), True, ("10.1.0.0/16", "fe80::1"))]).allows(Need(("Pub",), "Topic:T"), ip) == allowed


def test_traces_are_allowed_unless_denied() -> None:
    need = on_topic(("Pub",), "RMQ_SYS_TRACE_TOPIC")
    assert [Policy(entries).allows(need, "::1") for entries in ([], [Entry("Topic:*", ("Pub",), False)])] == [True, False]


async def test_names_cannot_be_hidden_from_the_check(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        client = await member(lab, "shop", "Topic:* All", "Group:g All")
        await grant(await signing(lab, ROOT), "shop", "Topic:S", "All", "Deny")
        long_names = filled(REQUESTS[10].header)
        asked = [
            (310, long_names | {"topic": "S"}),
            (310, long_names | {"b": "S"}),
            (RequestCode.GET_MAX_OFFSET, {"Topic": "S", "QueueId": "0"}),
            (RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g", "topic": "T", "topicList": "T;S"}),
            (RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g", "topicList": "T;" * 2_000 + "S"}),
            (RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "g", "destGroup": "h"}),
        ]
        for code, fields in asked:
            assert (await client.ask(code, fields, b"x")).code == DENIED, fields
        assert (await client.heartbeat("g", {f"T{number}": "*" for number in range(500)} | {"S": "*"})).code == DENIED
        assert not lab.broker.clients.consumers
        for topic in ("%RETRY%h", "SCHEDULE_TOPIC_XXXX", "RMQ_SYS_TRANS_HALF_TOPIC", "rmq_sys_wheel_timer"):
            assert "no permission" in (await client.pull(topic)).remark, topic
        assert [(await client.send(topic)).code for topic in ("%RETRY%h", "%RETRY%g")] == [DENIED, 0]


async def test_a_log_offset_does_not_open_another_topic(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, client = await signing(lab, ROOT), await member(lab, "shop", "Topic:T All", "Group:g All")
        await client.heartbeat()
        for topic, properties in (("S", {}), ("S", {"DELAY": "9"}), ("T", {}), ("T", {"DELAY": "9"})):
            id = (await root.send(topic, b"text", properties)).ext["msgId"]
            fields = {"offset": str(int(id[-16:], 16)), "topic": "T", "group": "g", "consumerGroup": "g", "delayLevel": "0", "msgId": id}
            for code in (RequestCode.VIEW_MESSAGE_BY_ID, RequestCode.CONSUMER_SEND_MSG_BACK, RequestCode.CONSUME_MESSAGE_DIRECTLY):
                assert ((await client.ask(code, fields)).code == DENIED) == (topic == "S"), (topic, properties, code)


async def test_a_log_offset_does_not_open_a_half_message(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, client = await signing(lab, ROOT), await member(lab, "shop", "Topic:T All", "Group:g All")
        await client.heartbeat()
        id = (await root.send("T", b"text", {"TRAN_MSG": "true", "PGROUP": "p"}, sys_flag=4)).ext["msgId"]
        fields = {"offset": str(int(id[-16:], 16)), "topic": "T", "group": "g", "consumerGroup": "g", "delayLevel": "0", "msgId": id}
        for code in (RequestCode.VIEW_MESSAGE_BY_ID, RequestCode.CONSUMER_SEND_MSG_BACK, RequestCode.CONSUME_MESSAGE_DIRECTLY):
            assert (await client.ask(code, fields)).code == DENIED, code
        assert b"text" in (await root.ask(RequestCode.VIEW_MESSAGE_BY_ID, fields)).body


async def test_a_clone_of_all_offsets_needs_each_topic(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, client = await signing(lab, ROOT), await member(lab, "shop", "Topic:T Update", "Group:* Update")
        for topic in "TU":
            await root.send(topic)
            await root.pull(topic)
            await root.ask(RequestCode.UPDATE_CONSUMER_OFFSET, {"consumerGroup": "g", "topic": topic, "queueId": "0", "commitOffset": "1"})
        fields = {"srcGroup": "g", "destGroup": "h"}
        assert (await client.ask(RequestCode.CLONE_GROUP_OFFSET, fields)).code == DENIED
        assert [lab.broker.offsets.query("h", topic, 0) for topic in "TU"] == [None, None]
        await grant(root, "shop", "Topic:U", "Update")
        assert (await client.ask(RequestCode.CLONE_GROUP_OFFSET, fields)).code == 0
        assert [lab.broker.offsets.query("h", topic, 0) for topic in "TU"] == [1, 1]


async def test_a_record_forged_in_a_body_does_not_show_the_next_message(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, client = await signing(lab, ROOT), await member(lab, "shop", "Topic:T All")
        await client.send("T", b"x")
        start = lab.broker.store.max_phy
        first = bytes(lab.broker.store.record(0))
        body_at, properties_at = first.index(b"x\x01T"), first.index(b"x\x01T") + 5
        head, covered = bytearray(first[:properties_at]), start + 100
        head[:4], head[28:36], head[-2:] = (len(head) + covered).to_bytes(4), (start + body_at).to_bytes(8), covered.to_bytes(2)
        await client.send("T", bytes(head))
        await root.send("S", b"top secret" * 100)
        fields = {"offset": str(start + body_at)}
        assert (await root.ask(RequestCode.VIEW_MESSAGE_BY_ID, fields)).body == b"", "the checksums show that it is no record"
        lab.broker.store.disk.remove(f"trmq/checksums/{0:020d}")  # as in a log that Apache's broker has written
        lab.broker.store.log.checked.saved.forget(0)
        assert b"top secret" in (await root.ask(RequestCode.VIEW_MESSAGE_BY_ID, fields)).body, "the forgery works"
        assert (await client.ask(RequestCode.VIEW_MESSAGE_BY_ID, fields)).body == b""


async def test_a_transaction_belongs_to_the_senders_of_its_topic(autojump_clock: MockClock) -> None:
    """A stranger joins the producer group, and names no topic or one of its own."""
    async with running(**SECURED, transaction_check_max=2) as lab:
        owner, stranger = await member(lab, "owner", "Topic:ns%T Pub"), await member(lab, "stranger", "Topic:T All")
        for client in (owner, stranger):
            await client.heartbeat("", producer="p")
        id = (await owner.send("ns%T", b"x", {"TRAN_MSG": "true", "PGROUP": "p"}, sys_flag=4)).ext["msgId"]
        end = {
            "producerGroup": "p",
            "tranStateTableOffset": "0",
            "commitLogOffset": str(int(id[-16:], 16)),
            "commitOrRollback": "8",
            "msgId": id,
        }
        assert [(await stranger.ask(RequestCode.END_TRANSACTION, end | more)).code for more in ({}, {"topic": "T"})] == [DENIED] * 2
        await trio.sleep(80)
        assert (len(owner.told), stranger.told) == (2, [])
        resume = {"msgId": f"{id[:-16]}{lab.broker.store.queue('TRANS_CHECK_MAX_TIME_TOPIC', 0).unit(0)[0]:016X}", "topic": "T"}
        assert [(await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, resume)).code for client in (stranger, owner)] == [DENIED, 0]
        assert "has ended" in (await owner.ask(RequestCode.END_TRANSACTION, end)).remark, "the owner passes the check"


async def test_a_consumer_that_loses_a_right_loses_its_held_pull(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, client = await signing(lab, ROOT), await member(lab, "shop", "Topic:T Sub", "Group:g Sub")
        await root.send("T", b"first")
        await client.heartbeat()
        await grant(root, "shop", "Topic:U", "Sub")
        assert bodies(await client.pull()) == [b"first"], "a new right disturbs nothing"
        await grant(root, "shop", "Topic:T", "Pub")
        assert client.conn.closed
        assert (await (await signing(lab, user("shop"))).pull()).code == DENIED


async def test_only_a_super_user_touches_super_users(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, manager = await signing(lab, ROOT), await member(lab, "manager", "Cluster:C Update")
        await create(root, "boss", user_type="Super")
        update = RequestCode.AUTH_UPDATE_USER
        refused = [
            await create(manager, "new", user_type="Super"),
            await create(manager, "manager", update, user_type="Super"),
            await create(manager, "boss", update, user_type="Normal"),
            await manager.ask(RequestCode.AUTH_DELETE_USER, {"username": "boss"}),
            await create(root, "inner", update),
        ]
        assert [answer.code for answer in refused] == [DENIED] * 5
        assert (await create(manager, "new")).code == 0


@pytest.mark.parametrize(
    ("entry", "named"),
    [
        (("Topic:T", "Pub Publish"), "an action"),
        (("Topic:T", "Any"), "an action"),
        (("Topic:T", ""), "actions"),
        (("Topic:a*b", "Pub"), "resource"),
        (("Queue:T", "Pub"), "resource"),
        (("Topic:T", "Pub", "Denny"), "decision"),
        (("Topic:T", "Pub", "Deny", "10.0.0.*"), "sourceIps"),
    ],
)
async def test_a_wrong_entry_is_refused(entry: tuple[str, ...], named: str, autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root = await signing(lab, ROOT)
        await create(root, "shop")
        answer = await grant(root, "shop", *entry)
        assert (answer.code, lab.broker.users.table["shop"].entries) == (DENIED, ())
        assert named in answer.remark


@pytest.mark.parametrize(("listed", "confined"), [("", {25, 215, 3005}), ("26", {26})])
async def test_admin_commands_can_have_their_own_listener(listed: str, confined: set[int], autojump_clock: MockClock) -> None:
    async with running(**SECURED, admin_listen_port=10999, admin_requests=listed) as lab:
        for port in (10911, 10909, 10999):
            root = await signing(lab, ROOT, port=port)
            refused = {code for code in (25, 26, 215, 310, 3005, 31001) if "admin listener" in ((await root.ask(code)).remark or "")}
            assert refused == (set() if port == 10999 else confined)
        assert (await (await lab.client(port=10999)).ask(25)).code == DENIED
