"""The console shows a visitor only the topics and consumer groups on which that user has a right. The time is simulated."""

import json

import pytest
import trio

from host.console.simulated import running
from trmq.broker.services.clients.disputes import Disputes
from trmq.cluster_ops.survey import replication
from trmq.console import watcher
from trmq.console.logins import RECHECK_S
from trmq.console.visitor_view import WITHHELD
from trmq.console.watcher import UNVISITED_S
from trmq.errors import TrmqError
from trmq.wire.group_state import WAITING_FIELD
from trmq.wire.retention import Holder

pytestmark = pytest.mark.slow

PAGES = "overview", "timeline", "topics", "topic-names", "groups", "topic?name=orders", "group?name=billing"


async def fill(console):
    """The user "app" may consume orders as billing. Another group reads that topic too, and lags."""
    admin = console.mq.admin
    await admin.create_topic("payroll-acme")
    async with console.mq.producer() as producer:
        for topic in "orders", "orders", "payroll-acme":
            await producer.send(topic, b"x")
    for topic, group in ("orders", "billing"), ("orders", "audit-acme"), ("payroll-acme", "audit-acme"):
        async with console.mq.consumer(topic, group=group, from_where="first") as consumer:
            await (await anext(consumer)).ack()
    await admin.access.allow("app", "Topic:orders", "Sub")
    await admin.access.allow("app", "Group:billing", "Sub")
    await trio.sleep(max(UNVISITED_S.values()))


async def text_of(console, token):
    answers = [await console.request("GET", f"/api/{page}", token) for page in PAGES]
    assert {status for status, _ in answers} == {200}
    return json.dumps(answers)


async def test_no_page_has_a_name_on_which_the_visitor_has_no_right(autojump_clock):
    async with running() as console:
        await fill(console)
        of_operator = await text_of(console, await console.log_in("root", "root-secret"))
        assert "payroll-acme" in of_operator
        assert "audit-acme" in of_operator
        token = await console.log_in()
        assert "acme" not in await text_of(console, token)
        assert (await console.request("GET", "/api/topic-names", token))[1] == ["orders"]
        assert [row["group"] for row in (await console.request("GET", "/api/groups", token))[1]["groups"]] == ["billing"]
        assert await console.status("topic?name=payroll-acme", token) == 403
        assert await console.status("group?name=audit-acme", token) == 403


async def test_a_login_follows_a_change_of_the_permissions(autojump_clock):
    async with running() as console:
        await fill(console)
        token = await console.log_in()
        await console.mq.admin.access.revoke("app", "Topic:orders")
        await trio.sleep(RECHECK_S)
        assert await console.status("topic?name=orders", token) == 403


async def test_a_warning_about_the_disk_names_no_hidden_group(autojump_clock, monkeypatch):
    monkeypatch.setattr(replication, "holder_warnings", lambda runtime: [str(Holder("payroll-acme", "audit-acme"))])
    async with running() as console:
        await fill(console)
        (group,) = (await console.request("GET", "/api/overview", await console.log_in("root", "root-secret")))[1]["brokers"]
        assert "audit-acme" in group["retention_warnings"][0]
        assert "acme" not in await text_of(console, await console.log_in())


async def test_a_warning_names_no_producer_group_and_no_holder_that_the_tables_lack(autojump_clock, monkeypatch):
    holders = Holder("new-acme", "new-acme-readers"), Holder("%DLQ%deleted-acme")
    warnings = [f"{holder}; that keeps 1 GB of the log: {holder.remedy()}" for holder in holders]
    warnings.append("a transaction of producer group 'checkout-acme' has been open for 90 minutes")
    monkeypatch.setattr(replication, "holder_warnings", lambda runtime: warnings)
    async with running() as console:
        await fill(console)
        assert "checkout-acme" in await text_of(console, await console.log_in("root", "root-secret"))
        assert "acme" not in await text_of(console, await console.log_in())


async def test_a_console_that_has_no_tables_yet_shows_no_name_in_a_brokers_sentence(autojump_clock, monkeypatch):
    async def failing(*_, **__):
        raise TrmqError("no route for topic payroll-acme")

    own = Holder("orders", "billing")
    monkeypatch.setattr(watcher, "topic_rows", failing)
    monkeypatch.setattr(watcher, "group_rows", failing)
    monkeypatch.setattr(replication, "holder_warnings", lambda runtime: [f"{own}: {own.remedy()}"])
    monkeypatch.setattr(replication, "refuses", lambda report: "consumequeue/payroll-acme/0 cannot be written")
    monkeypatch.setattr(Disputes, "report", lambda *_: {WAITING_FIELD: "the members of audit-acme have different subscriptions"})
    async with running() as console:
        await fill(console)
        of_operator = await text_of(console, await console.log_in("root", "root-secret"))
        assert all(words in of_operator for words in ("no route for topic", "consumequeue/payroll-acme", "members of audit-acme"))
        token = await console.log_in()
        assert "acme" not in await text_of(console, token)
        (group,) = (await console.request("GET", "/api/overview", token))[1]["brokers"]
        assert (group["problems"], group["retention_warnings"]) == ([WITHHELD], [f"{own}: {own.remedy()}"])


async def test_a_visible_group_does_not_show_the_names_of_its_hidden_topics(autojump_clock):
    async with running() as console:
        await fill(console)
        await console.mq.admin.access.allow("app", "Group:*", "Sub")
        async with console.mq.consumer("payroll-acme", group="billing", from_where="first") as consumer:
            await anext(consumer)
            await trio.sleep(max(UNVISITED_S.values()))
            assert "payroll-acme" in await text_of(console, await console.log_in("root", "root-secret"))
            text = await text_of(console, await console.log_in())
        assert "audit-acme" in text
        assert "payroll-acme" not in text
