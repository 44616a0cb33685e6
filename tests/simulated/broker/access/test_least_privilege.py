"""What a user with few rights, or a false server, must not achieve."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import running
from simulated.broker.popping import ack, change, pop
from simulated.broker.secured import DENIED, ROOT, SECURED, create, grant, member, signing, user
from trmq.broker.services.access import client_ids
from trmq.client.values.forwarding import without_control
from trmq.common.record import decode_records
from trmq.message import TRACE_TOPIC, decode_properties
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import BEGAN_MS, EARLIER_MS
from trmq.wire.signature import NONCE, SIGNATURE, STAMP, Signer, stamp

REPLY = RequestCode.SEND_REPLY_MESSAGE_V2
TO_CLIENT = {"REPLY_TO_CLIENT": "client", "CORRELATION_ID": "1"}


async def test_a_false_server_cannot_have_its_own_request_signed(autojump_clock: MockClock) -> None:
    """It gives a whole request as the nonce. The rest of the signed text goes into a field that nobody reads."""
    async with running(**SECURED, signature_nonce_required=True) as lab:
        await (await signing(lab, ROOT)).send("T")
        raw, delete = await lab.client(), RequestCode.DELETE_TOPIC_IN_BROKER
        nonce = (await raw.ask(RequestCode.TRMQ_NONCE)).ext[NONCE]
        rest = stamp("", 1, RequestCode.GET_BROKER_CONFIG, {"AccessKey": "root"}).removeprefix("#trmq:") + "root"
        forged = {"AccessKey": "root", "topic": "T", "zz": rest}
        forged[STAMP] = stamp(nonce, 1, delete, forged)
        seen = Signer(ROOT, forged[STAMP].removeprefix("#trmq:") + "rootT").sign(RequestCode.GET_BROKER_CONFIG, {}, b"")
        assert (await raw.ask(delete, forged | {SIGNATURE: seen[SIGNATURE]})).code == DENIED
        assert "T" in lab.broker.topics


async def test_a_reply_needs_the_right_on_the_reply_topic(autojump_clock: MockClock) -> None:
    async with running(**SECURED, trace_topic_enable=True) as lab:
        requester, shop = await member(lab, "requester"), await member(lab, "shop", "Topic:T Pub")
        await requester.heartbeat("", producer="p")
        assert [(await shop.send(topic, b"false", TO_CLIENT, REPLY)).code for topic in (TRACE_TOPIC, "T")] == [DENIED] * 2
        assert requester.told == []
        for name, topic in ("plain", "C_REPLY_TOPIC"), ("tenant", "ns%C_REPLY_TOPIC"):
            assert (await (await member(lab, name, f"Topic:{topic} Pub")).send(topic, b"true", TO_CLIENT, REPLY)).code != DENIED
        assert len(requester.told) == 2


async def test_another_user_cannot_take_over_the_replies_of_a_connected_client(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, thief = await signing(lab, ROOT), await member(lab, "thief")
        old, new = await signing(lab, ROOT), await signing(lab, ROOT)
        for client in old, new, thief:  # all have one client id
            assert (await client.heartbeat("", producer="p")).code == 0
        await root.send("C_REPLY_TOPIC", b"secret", TO_CLIENT, REPLY)
        assert [len(client.told) for client in (old, new, thief)] == [0, 1, 0]


async def test_a_reply_goes_to_the_user_who_asked_although_another_has_taken_the_client_id(autojump_clock: MockClock) -> None:
    """The broker of the reply has never seen the request, as after a restart or in another broker group."""
    async with running(**SECURED) as lab:
        root, shop = await signing(lab, ROOT), await member(lab, "shop", "Topic:T Pub")
        await root.send("T")
        await shop.send("T", b"request", TO_CLIENT)
        (request,) = decode_records((await root.pull("T", 1)).body)
        await root.send("T", b"the copy of a retry or a move", {name: request.properties[name] for name in TO_CLIENT})
        (copy,) = decode_records((await root.pull("T", 2)).body)
    to_requester = {name: copy.properties[name] for name in TO_CLIENT}
    async with running(**SECURED) as lab:
        root, thief, shop = await signing(lab, ROOT), await member(lab, "thief"), await member(lab, "shop")
        for client_id in to_requester["REPLY_TO_CLIENT"], shop.name:
            thief.name = client_id
            await thief.heartbeat("", producer="p")
            await root.send("C_REPLY_TOPIC", b"secret", to_requester, REPLY)
        await shop.heartbeat("", producer="p")
        await root.send("C_REPLY_TOPIC", b"secret", to_requester, REPLY)
        assert thief.told == []
        assert [decode_properties(push.ext["properties"])["REPLY_TO_CLIENT"] for push in shop.told] == [shop.name]


@pytest.mark.parametrize(
    ("binds", "more"),
    [(False, {}), (True, {"CLUSTER": "C"}), (True, {"RETRY_TOPIC": "T"}), (True, {"TRMQ_MOVED_FROM": "a"})],
    ids=["declined", "forwarded", "retried", "moved"],
)
async def test_a_request_gets_no_mark_if_declined_or_from_a_resend(autojump_clock: MockClock, binds: bool, more: dict[str, str]) -> None:
    async with running(**SECURED, bind_replies_to_user=binds) as lab:
        root, shop = await signing(lab, ROOT), await member(lab, "shop")
        await shop.heartbeat("", producer="p")
        await root.send("T", b"request", without_control(TO_CLIENT | more, "T"))
        (request,) = decode_records((await root.pull("T")).body)
        assert request.properties["REPLY_TO_CLIENT"] == shop.name


@pytest.mark.parametrize(("name", "after_s", "replies"), [("shop", 60, 1), ("other", 60, 0), ("other", client_ids.RESERVED_S + 1, 1)])
async def test_a_client_id_stays_reserved_after_a_disconnect(autojump_clock: MockClock, name: str, after_s: float, replies: int) -> None:
    async with running(**SECURED) as lab:
        await member(lab, "other")
        shop = await member(lab, "shop")
        await shop.heartbeat("", producer="p")
        shop.conn.close_soon("the network fails")
        await trio.sleep(after_s)
        root, successor = await signing(lab, ROOT), await signing(lab, user(name))
        await successor.heartbeat("", producer="p")
        await root.send("C_REPLY_TOPIC", b"secret", TO_CLIENT, REPLY)
        assert len(successor.told) == replies


def test_a_user_with_too_many_client_ids_pushes_out_none_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_ids, "IDS_OF_USER_MAX", 2)
    ids, later = client_ids.ClientIds(), client_ids.RESERVED_S
    ids.reserve("a", "shop", 0)
    for client_id in "bbcd":
        ids.reserve(client_id, "greedy", 0)
    assert [ids.owner(client_id, 1) for client_id in "abcd"] == ["shop", "greedy", "greedy", None]
    ids.reserve("d", "greedy", later)
    assert ids.owner("d", later) == "greedy"


async def test_only_a_super_user_replicates_also_without_policies(autojump_clock: MockClock) -> None:
    async with running(**SECURED | {"authorization_enabled": False}) as lab:
        shop = await member(lab, "shop")
        assert (await shop.send("T")).code == 0
        assert [(await shop.ask(code)).code for code in (RequestCode.TRMQ_GET_USERS, RequestCode.TRMQ_JOIN)] == [DENIED] * 2
        whole_log = {"clusterName": "C", "brokerName": "b", "offset": "0", "size": "1000"}
        assert (await shop.ask(RequestCode.TRMQ_READ_LOG, whole_log)).code == DENIED
        assert (await shop.ask(RequestCode.TRMQ_GIVE_UP)).code == DENIED
        refusal = await shop.ask(RequestCode.TRMQ_CHARGE_RATE)
        assert (refusal.code, "replicating" in refusal.remark) == (DENIED, False)  # refused before its handler runs


async def test_the_check_for_damage_tells_nothing_about_other_bytes(autojump_clock: MockClock) -> None:
    """The head of a record in a body can cover the messages of others. Its checksum would then test a guess about them."""
    async with running(**SECURED) as lab:
        client = await member(lab, "shop", "Topic:T All")
        await client.send("T", b"x")
        start, forged = lab.broker.store.max_phy, bytearray(lab.broker.store.record(0))
        at = start + forged.index(b"x\x01T")
        forged[8:12], forged[28:36] = bytes(4), at.to_bytes(8)
        await client.send("T", bytes(forged))
        fields = {"offset": str(at), "checked": "true"}
        for asker in (await signing(lab, ROOT), client):
            assert "can not find" in (await asker.ask(RequestCode.VIEW_MESSAGE_BY_ID, fields)).remark
        assert not lab.broker.damage.found


@pytest.mark.parametrize(("resource", "advice"), [("Namespace:ns", "Topic:NAMESPACE%*"), ("Topic:%RETRY%g", "Group:")])
async def test_a_deny_that_would_deny_nothing_is_refused(resource: str, advice: str, autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root = await signing(lab, ROOT)
        await create(root, "shop")
        answer = await grant(root, "shop", resource, "All", "Deny")
        assert answer.code == DENIED
        assert advice in answer.remark
        assert (await grant(root, "shop", resource, "All")).code == 0, "policies that are copied from Apache have such entries"


async def test_the_rights_for_a_pop_are_enough_to_settle_a_retry_that_apache_left(autojump_clock: MockClock) -> None:
    """Its topic has the name of the retry topic of the group g_T, whose messages stay closed."""
    async with running(**SECURED) as lab:
        root, shop = await signing(lab, ROOT), await member(lab, "shop", "Topic:T Sub", "Group:g Sub")
        await root.send("%RETRY%g_T", b"5")
        lab.broker.topics.create("T", 4)
        back = {"offset": "0", "group": "g", "delayLevel": "-1"}
        assert (await shop.ask(RequestCode.CONSUMER_SEND_MSG_BACK, back)).code == DENIED
        lab.broker.offsets.commit("g", "%RETRY%g_T", 0, 0)
        (left,) = await pop(shop)
        assert await ack(await member(lab, "other", "Topic:T Sub", "Group:h Sub"), left) == DENIED
        assert await ack(shop, await change(shop, left, 1000)) == 0
        assert (await shop.ask(RequestCode.CONSUMER_SEND_MSG_BACK, back)).code == 0
        assert (await shop.pull("%RETRY%g_T")).code == DENIED


@pytest.mark.parametrize("denied", ["Create Update Delete", "Get List"])
async def test_a_deny_of_other_actions_does_not_stop_a_consumer(denied: str, autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root, client = await signing(lab, ROOT), await member(lab, "shop", "* All")
        await root.send("T")
        for resource in ("Topic:T", "Group:g"):
            await grant(root, "shop", resource, denied, "Deny")
        assert [(await client.heartbeat()).code, (await client.pull()).code] == [0, 0]
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": "1"}
        for name in ("UPDATE_CONSUMER_OFFSET", "QUERY_CONSUMER_OFFSET", "GET_MAX_OFFSET", "GET_CONSUMER_LIST_BY_GROUP"):
            assert (await client.ask(RequestCode[name], fields)).code == 0, name
        await grant(root, "shop", "Topic:T", "Sub", "Deny")
        assert (await (await signing(lab, user("shop"))).ask(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == DENIED


async def test_the_right_to_inspect_does_not_subscribe_a_group(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root = await signing(lab, ROOT)
        await root.send("U")
        await root.heartbeat("g", {"T": "*"})
        asked = {"consumerGroup": "g", "topic": "U", "queueId": "0"}
        for name, on_topic, on_group in ("monitor", "Get", "Get"), ("of-topic", "Sub", "Get"), ("of-group", "Get", "Sub"):
            client = await member(lab, name, f"Topic:U {on_topic}", f"Group:g {on_group}")
            for more, code in ({}, 0), ({BEGAN_MS: ""}, 0), ({BEGAN_MS: "1"}, DENIED), ({EARLIER_MS: "1"}, DENIED):
                assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, asked | more)).code == code
        assert lab.broker.offsets.since_ms("g", "U") is None
        consumer = await member(lab, "consumer", "Topic:U Sub", "Group:g Sub")
        assert (await consumer.ask(RequestCode.QUERY_CONSUMER_OFFSET, asked | {BEGAN_MS: "1"})).code == 0
        assert lab.broker.offsets.since_ms("g", "U") == 1
