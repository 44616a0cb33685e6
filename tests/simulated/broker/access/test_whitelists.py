"""A whitelist opens a request. It does not give the caller what that request does for brokers and Super users."""

from __future__ import annotations

import msgspec
import pytest
import trio

from simulated.broker.harness import running, send_header
from simulated.broker.secured import INNER, ROOT, SECURED, member, signing
from trmq.broker.features.retention.policy import BrokerRetention
from trmq.credentials import Credentials
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.limits import MOVED, SEND_RATE
from trmq.wire.retention import UNNAMED_HOLDER, Holder, SlaveRoom

INFO = RequestCode.GET_BROKER_RUNTIME_INFO
SEND = RequestCode.SEND_MESSAGE_V2


@pytest.mark.parametrize("lists", [(), ("authorization_whitelist",), ("authentication_whitelist", "authorization_whitelist")])
async def test_only_the_brokers_user_can_report_a_slaves_full_disk(autojump_clock, monkeypatch, lists):
    heard = []
    monkeypatch.setattr(BrokerRetention, "hear_slave", lambda _, broker_id, *__, **___: heard.append(broker_id))
    async with running(**SECURED, **dict.fromkeys(lists, str(int(INFO)))) as lab:
        callers = [await signing(lab, who) for who in (INNER, ROOT, None, Credentials("inner", "wrong"))]
        callers.append(await member(lab, "monitor", "Cluster:* Get"))
        answers = [await caller.ask(INFO, SlaveRoom(number, 1 << 40, True)) for number, caller in enumerate(callers)]
        assert heard == [0]
        assert [answer.code == 0 for answer in answers] == [True, True, *["authentication_whitelist" in lists] * 2, True]


async def test_an_open_send_does_not_name_what_keeps_the_disk_full(autojump_clock, monkeypatch):
    holder = Holder("payroll-acme", "audit-acme")
    async with running(**SECURED, authorization_whitelist=str(int(SEND))) as lab:
        root = await signing(lab, ROOT)
        stranger = await member(lab, "stranger")
        await root.send("T")
        monkeypatch.setattr(BrokerRetention, "refusal", lambda _: f"the disk is full; {holder}: {holder.remedy()}")
        await trio.sleep(30)
        assert "audit-acme" in (await root.send("T")).remark
        assert UNNAMED_HOLDER in (await stranger.send("T")).remark


async def test_an_open_send_cannot_evade_a_rate_limit_as_a_drains_copy(autojump_clock):
    async with running(**SECURED, authorization_whitelist=str(int(SEND))) as lab:
        root = await signing(lab, ROOT)
        stranger = await member(lab, "stranger")
        topic = CreateTopic("T", "TBW102", 1, 1, 6, "SINGLE_TAG", False, attributes=f"+{SEND_RATE}=1")
        assert (await root.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, topic)).code == 0
        header = msgspec.to_builtins(send_header("T", ""))
        fields = {key: str(value) for key, value in header.items() if value is not None} | {MOVED: "true"}
        assert {(await root.ask(SEND, fields, b"x")).code for _ in range(10)} == {0}
        assert ResponseCode.FLOW_CONTROL in {(await stranger.ask(SEND, fields, b"x")).code for _ in range(10)}
