"""Signatures: right, wrong, altered and replayed."""

from __future__ import annotations

import logging

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import running, send_header
from simulated.broker.secured import DENIED, ROOT, SECURED, as_apache, create, member, signing, user
from trmq.config import load_broker
from trmq.credentials import Credentials
from trmq.errors import ConfigError
from trmq.wire.codes import RequestCode
from trmq.wire.command import fields_of
from trmq.wire.signature import NONCE, STAMP, Signer, signed_values

GET_TOPIC, DELETE_TOPIC = RequestCode.GET_TOPIC_CONFIG, RequestCode.DELETE_TOPIC_IN_BROKER
INNER = 'innerClientAuthenticationCredentials={"accessKey":"a","secretKey":"hush"}\n'


def test_signatures_equal_those_of_apache() -> None:
    """Recorded from `AclClientRPCHook`."""
    fields = dict(
        zip("abcdefghijkm", ["PG", "T", "TBW102", "4", "0", "0", "1700000000000", "0", "KEYS\x01k\x02", "0", "false", "false"], strict=True)
    )
    who = Credentials("user1", "secret1")
    assert as_apache(fields, b"hi", who)["Signature"] == "V2QOSyXtpk1P9n5GrAQN4tEUxkI="
    assert as_apache(fields | {"SecurityToken": "tok"}, b"hi", who)["Signature"] == "KxsPKh8vUHmrguVvvWqm1Kk83Ro="
    assert [signed_values({"_UNIQUE_KEY_QUERY": "true", "key": "k"}, version) for version in (399, 401)] == [b"k", b"truek"]


async def test_wrong_credentials_get_one_answer_and_one_counted_line(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with running(**SECURED) as lab:
        await create(await signing(lab, ROOT), "off", user_status="disable")
        wrong = [None, Credentials("typed-password", "x"), Credentials("root", "guess"), user("off")]
        answers = [await (await signing(lab, one)).send() for one in wrong]
        answers.append(await (await lab.client()).ask(GET_TOPIC, as_apache({"topic": "T"}, who=Credentials("nobody", ""))))
        assert len({(answer.code, answer.remark) for answer in answers}) == 1
        assert (answers[0].code, lab.broker.store.max_phy) == (DENIED, 0)
        await trio.sleep(11)
        await (await signing(lab, wrong[1])).send()
        first, second = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
        assert "1 in all" in first
        assert "5 since the last such line, 6 in all" in second
        assert "typed-password" not in caplog.text
        assert b'"accessFailedAuthentication":"6"' in (await (await signing(lab, ROOT)).ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body


async def test_an_altered_request_is_refused(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        raw, fields = await lab.client(), as_apache(fields_of(send_header("T", "")), b"hi")
        for name in fields:
            assert (await raw.ask(310, fields | {name: fields[name] + "1"}, b"hi")).code == DENIED, name
        assert (await raw.ask(310, fields, b"ho")).code == DENIED
        assert (await raw.ask(310, fields | {"Signature": "checked by the server"}, b"hi")).code == DENIED
        assert [(await raw.ask(310, fields, b"hi")).code for _ in range(2)] == [0, 0], "Apache's signature has no nonce"


async def test_a_stamped_request_is_valid_once(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        await (await signing(lab, ROOT)).send("T")
        raw, other = await lab.client(), await lab.client()
        await other.ask(RequestCode.TRMQ_NONCE)
        seen = Signer(ROOT, (await raw.ask(RequestCode.TRMQ_NONCE)).ext[NONCE]).sign(GET_TOPIC, {"topic": "TX", "x": ""}, b"")
        bare = {name: value for name, value in seen.items() if name != STAMP}
        forged = [
            (other, GET_TOPIC, seen),
            (raw, DELETE_TOPIC, seen),
            (raw, GET_TOPIC, seen | {"topic": "T", "x": "X"}),
            (raw, GET_TOPIC, bare | {"A": seen[STAMP]}),
            (raw, GET_TOPIC, bare | {"A": "#tr", "AA": seen[STAMP][3:]}),
            (raw, GET_TOPIC, seen | {"A": seen[STAMP], STAMP: ""}),
            (await lab.client(), GET_TOPIC, Signer(ROOT, "").sign(GET_TOPIC, {"topic": "T"}, b"")),  # as a name server gets it
        ]
        for client, code, fields in forged:
            assert as_apache(fields)["Signature"] == fields["Signature"], "Apache's broker would accept it"
            assert (await client.ask(code, fields)).code == DENIED, fields
        assert [(await raw.ask(GET_TOPIC, seen)).code for _ in range(2)] == [17, DENIED]


async def test_the_nonce_can_be_required(autojump_clock: MockClock) -> None:
    async with running(**SECURED, signature_nonce_required=True) as lab:
        assert (await (await signing(lab, ROOT)).send("T")).code == 0
        assert (await (await lab.client()).ask(GET_TOPIC, as_apache({"topic": "T"}))).code == DENIED


async def test_a_request_that_waits_for_the_disk_is_no_replay(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    from trmq.host import WouldBlock

    async with running(**SECURED) as lab:
        client, append = await member(lab, "shop", "Topic:T Pub"), lab.broker.store.append

        def held(*args: object) -> None:
            monkeypatch.setattr(lab.broker.store, "append", append)
            raise WouldBlock(trio.lowlevel.checkpoint)

        monkeypatch.setattr(lab.broker.store, "append", held)
        assert (await client.send("T")).code == 0


async def test_requests_that_wait_for_room_keep_the_order_of_their_stamps(autojump_clock: MockClock) -> None:
    async with running(**SECURED, mapped_file_size_commit_log=32 << 20) as lab:
        client = await signing(lab, ROOT)
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(client.send, "T", bytes(1 << 20))
                nursery.start_soon(client.conn.oneway_in_turn, 310, send_header("T", ""), b"x")
                await trio.lowlevel.checkpoint()
                client.conn.oneway(310, send_header("T", ""), b"x")
        await trio.sleep(1)
        assert lab.broker.store.queue("T", 0).max_offset == 24


async def test_a_relayed_request_does_not_give_its_signature_away(autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        consumer = await member(lab, "shop", "* Sub")
        await consumer.heartbeat()
        fields = as_apache({"consumerGroup": "g", "clientId": "client"})
        await (await lab.client()).ask(RequestCode.GET_CONSUMER_RUNNING_INFO, fields)
        assert consumer.told[-1].code == RequestCode.GET_CONSUMER_RUNNING_INFO
        assert fields["Signature"] not in consumer.told[-1].ext.values()


async def test_white_lists_let_their_codes_pass(autojump_clock: MockClock) -> None:
    async with running(**SECURED, authentication_whitelist="28", authorization_whitelist="28, 26") as lab:
        raw, nobody = await lab.client(), await member(lab, "nobody")
        assert [(await client.ask(code)).code for client in (raw, nobody) for code in (28, 26, 43)] == [0, DENIED, DENIED, 0, 0, DENIED]


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("authorizationEnabled=true", "authenticationEnabled=true"),
        ('initAuthenticationUser={"username":"a","password":"hush"}', "authenticationEnabled=true"),
        ('initAuthenticationUser={"username":"a","pasword":"hush"}', '"password"'),
        (INNER + 'authenticationEnabled=true\ninitAuthenticationUser={"username":"a","password":"other"}', "two different user names"),
        (INNER + "authenticationEnabled=true\nauthorizationEnabled=true\nauthenticationWhitelist=10", "authorizationWhitelist"),
        ("authenticationProvider=com.example.Ldap", "Java classes"),
        ("authorizationWhitelist=PULL", "request codes"),
        ("adminRequests=25", "adminListenPort"),
    ],
)
def test_half_a_configuration_is_refused_without_its_secret(text: str, named: str) -> None:
    with pytest.raises(ConfigError, match=named) as caught:
        load_broker(text)
    assert "hush" not in str(caught.value)
