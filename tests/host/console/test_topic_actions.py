"""A topic's retention, purge and deletion through the console's API, and a message's properties."""

import pytest
import trio

import trmq
from host.console.rig import ROOT
from host.console.simulated import REQUIRED, running
from trmq.cli.tools.topic_retention import refuse_to_hide
from trmq.client.internals import Internals
from trmq.errors import ConfigError

pytestmark = pytest.mark.slow


class Operator:
    """A visitor of a simulated console."""

    def __init__(self, console, token):
        self._console = console
        self._token = token

    async def ask(self, path, **body):
        return await self._console.request("POST" if body else "GET", f"/api/{path}", self._token, body)

    async def ok(self, path, **body):
        status, answer = await self.ask(path, **body)
        assert status == 200, answer
        return answer


async def root_of(console):
    return Operator(console, await console.log_in(ROOT.access_key, ROOT.secret_key))


async def stored(console, topic="orders"):
    return sum(one.max_offset - one.min_offset for one in await console.mq.admin.topic_stats(topic))


async def test_the_pages_have_the_time_of_the_brokers_that_have_the_topic(autojump_clock):
    async with running(REQUIRED | {"fileReservedTime": 60}, groups=2) as console:
        _, second = await console.mq.admin.masters()
        await console.mq.admin.update_broker_config(second.address, {"fileReservedTime": "5"})
        await console.mq.admin.create_topic("short", broker=second.address)
        await trio.sleep(8)
        root = await root_of(console)
        found = [(await root.ok(page))["brokers_hours"] for page in ("topics", "topic?name=orders", "topic?name=short")]
    assert found == [[5, 60], [5, 60], [5]]


async def test_a_retention_counts_what_it_would_lose_and_changes_only_when_confirmed(autojump_clock):
    async with running() as console:
        root = await root_of(console)
        await root.ok("send", topic="orders", body="old")
        await trio.sleep(90)
        await root.ok("send", topic="orders", body="new")
        preview = await root.ok("set-retention", topic="orders", keep_s=60)
        assert (preview["before"]["keep_hours"], preview["lost"]) == (None, 1)
        assert await stored(console) == 2
        await root.ok("set-retention", topic="orders", keep_s=60, confirm=True)
        await trio.sleep(5)
        assert await stored(console) == 1

        done = await root.ok("set-retention", topic="orders", keep_s=0, until_read="billing, audit", confirm=True)
        assert done["after"] == {"keep_hours": None, "until_read": ["billing", "audit"]}
        assert done["absent_groups"] == ["billing", "audit"]
        assert (await root.ok("topic?name=orders"))["numbers"]["until_read"] == ["billing", "audit"]


async def test_a_retention_does_not_bring_its_topic_to_other_broker_groups(autojump_clock):
    async with running(groups=2) as console:
        first, _ = await console.mq.admin.masters()
        await console.mq.admin.create_topic("one", broker=first.address)
        await (await root_of(console)).ok("set-retention", topic="one", keep_s=3600, confirm=True)
        assert list((await console.mq.admin.route("one")).brokers) == [first.broker_name]


async def test_a_topic_is_purged_and_deleted_only_when_confirmed(autojump_clock):
    async with running() as console:
        root = await root_of(console)
        await root.ok("send", topic="orders", body="paid")
        for path in "purge-topic", "delete-topic":
            assert await root.ok(path, topic="orders") == {"brokers": ["a"], "messages": 1}
        assert await stored(console) == 1
        assert await root.ok("purge-topic", topic="orders", confirm=True) == {"messages": 1}
        assert await stored(console) == 0
        await root.ok("delete-topic", topic="orders", confirm=True)
        assert "orders" not in await console.mq.admin.topics()


async def test_only_a_user_with_the_right_to_delete_can_lose_messages(autojump_clock):
    async with running() as console:
        await console.mq.admin.access.allow("app", "Topic:orders", "Pub", "Get", "Update")
        app = Operator(console, await console.log_in())
        await app.ok("send", topic="orders", body="paid")
        await trio.sleep(5)
        for path, more in ("purge-topic", {}), ("delete-topic", {}), ("set-retention", {"keep_s": 1}):
            assert (await app.ask(path, topic="orders", confirm=True, **more))[0] == 403, path
        assert await stored(console) == 1

        await console.mq.admin.access.allow("app", "Topic:orders", "Delete")
        assert (await app.ok("purge-topic", topic="orders"))["messages"] is None
        assert await app.ok("purge-topic", topic="orders", confirm=True) == {"messages": 1}


async def test_a_wrong_request_gets_a_sentence(autojump_clock):
    async with running() as console:
        root = await root_of(console)
        for path, fields, words in (
            ("purge-topic", {"topic": "typo"}, "typo"),
            ("delete-topic", {"topic": "typo", "confirm": True}, "typo"),
            ("set-retention", {"topic": "typo", "keep_s": 1, "confirm": True}, "typo"),
            ("set-retention", {"topic": "orders"}, "keep_s"),
            ("set-retention", {"topic": "orders", "until_read": "a b"}, "commas"),
            ("send", {"topic": "orders", "body": "x", "properties": {"TAGS": "paid"}}, "reserved"),
            ("send", {"topic": "orders", "body": "x", "properties": {"TRAN_MSG": "true"}}, "reserved"),
            ("send", {"topic": "orders", "body": "x", "properties": {"TIMER_DEL_UNIQKEY": "1"}}, "reserved"),
            ("send", {"topic": "orders", "body": "x", "properties": {"region": ""}}, "region"),
        ):
            status, answer = await root.ask(path, **fields)
            assert (status, words in answer["error"]) == (400, True), answer


async def test_a_user_who_may_not_read_the_brokers_time_is_told_the_worst_case(autojump_clock, monkeypatch):
    async with running(REQUIRED | {"fileReservedTime": 1000}) as console:
        await console.mq.admin.access.allow("app", "Topic:orders", "All")
        app = Operator(console, await console.log_in())
        await app.ok("send", topic="orders", body="paid")
        wall_ms = Internals.wall_ms
        monkeypatch.setattr(Internals, "wall_ms", lambda self: wall_ms(self) + 500 * 3_600_000)
        shorter = await app.ok("set-retention", topic="orders", keep_s=400 * 3600)
        assert (shorter["lost"], shorter["is_upper_bound"]) == (1, False)
        assert (await app.ok("set-retention", topic="orders", until_read="billing"))["lost"] == 0

        addresses = [one.address for one in await console.mq.admin.masters()]
        async with trmq.connect(console.cluster.namesrv, credentials=trmq.Credentials("app", "s3cret")) as mq:
            with pytest.raises(ConfigError, match="older than 400h"):
                await refuse_to_hide(mq, "orders", {"reserve.time": "400"}, addresses)
            await console.mq.admin.create_topic("orders", attributes={"reserve.time": "2000"})
            with pytest.raises(ConfigError, match="perhaps older than the broker's retention time"):
                await refuse_to_hide(mq, "orders", {"reserve.time": "-1"}, addresses)
        back = await app.ok("set-retention", topic="orders", keep_s=0)
        assert (back["lost"], back["is_upper_bound"]) == (1, True)
