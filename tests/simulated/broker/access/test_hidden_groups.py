"""The right to inspect a topic does not tell the names of other users' consumer groups."""

from __future__ import annotations

import json

import pytest

from simulated.broker import lite_helpers
from simulated.broker.harness import running
from simulated.broker.secured import ROOT, SECURED, member, signing
from trmq.broker.features.retention.owed import OwedMessages
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.retention import UNTIL_READ
from trmq.wire.visible_names import HIDDEN_GROUPS

ABOUT_THE_TOPIC = Code.QUERY_TOPIC_CONSUME_BY_WHO, Code.TRMQ_GET_TOPIC_NUMBERS, Code.GET_TOPIC_CONFIG, Code.TRMQ_GET_MESSAGE_FATE


async def told(client, code, **fields) -> str:
    answer = await client.ask(code, fields)
    assert answer.code == 0, answer.remark
    return bytes(answer.body).decode()


@pytest.mark.parametrize("code", ABOUT_THE_TOPIC, ids=lambda code: code.name)
async def test_an_answer_about_a_topic_names_only_visible_groups(autojump_clock, monkeypatch, code):
    monkeypatch.setattr(OwedMessages, "held_by", lambda *_: {"": 1, "billing": 2, "audit-acme": 3})
    async with running(**SECURED) as lab:
        root = await signing(lab, ROOT)
        topic = CreateTopic("T", "TBW102", 1, 1, 6, "SINGLE_TAG", False, attributes=f"+{UNTIL_READ}=billing;audit-acme")
        assert (await root.ask(Code.UPDATE_AND_CREATE_TOPIC, topic)).code == 0
        await root.send("T")
        for group in "billing", "audit-acme":
            await root.heartbeat(group)
        asked = {"topic": "T", "storedIn": "T"}

        text = await told(await member(lab, "app", "Topic:T Get", "Group:billing Sub"), code, **asked)
        assert "billing" in text
        assert "acme" not in text
        assert ('"hiddenGroups":1' in text) == (code == Code.TRMQ_GET_TOPIC_NUMBERS)
        assert (HIDDEN_GROUPS in text) == (code == Code.TRMQ_GET_MESSAGE_FATE)
        for number, right in enumerate(("Topic:* Get", "Cluster:* Get", "Group:* List")):
            assert "audit-acme" in await told(await member(lab, f"monitor{number}", "Topic:T Get", right), code, **asked)
        owner = await member(lab, "owner", "Topic:T Get Update")
        assert "audit-acme" in await told(owner, Code.GET_TOPIC_CONFIG, topic="T")


async def test_an_answer_about_a_lite_topic_names_only_visible_groups(autojump_clock):
    async with running(**SECURED) as lab:
        root = await lite_helpers.prepared(await signing(lab, ROOT))
        await lite_helpers.control(root, "a")
        for client, count in (root, 1), (await member(lab, "app", "Topic:T Get"), 0):
            parent = json.loads(await told(client, Code.GET_PARENT_TOPIC_INFO, topic="T"))
            assert len(parent.get("groups") or ()) == count
            assert (await told(client, Code.GET_LITE_TOPIC_INFO, parentTopic="T", liteTopic="a")).count('"g"') == count
