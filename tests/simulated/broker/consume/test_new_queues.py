"""Where an official consumer starts at a broker group that got its topic while it was stopped."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from simulated.broker.harness import Client
from simulated.client.lab import NAMES, pair
from trmq.errors import RemoteProtocolError
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import QueryConsumerOffset

BACKLOG, END = 1, 4
NOT_OWN = "CONSUME_POP"
"""These requests have the language of trmq's client, whose push consumer asks the brokers itself."""


@asynccontextmanager
async def grown(**keys):
    """The group "g" has subscribed at "old". Then the pair "a" got the topic, and lost its first message."""
    async with pair("old", **keys) as lab, lab.connect() as mq, trio.open_nursery() as nursery:

        async def at(name):
            remoting = RemotingClient(lab.world.host("service"), nursery)
            return Client(await remoting.connection(lab.address(name)), [], "service")

        await (await at("old")).send("T")
        await (await at("old")).heartbeat()
        await trio.sleep(10)
        await (producer := await at("a")).send("T")
        await producer.heartbeat("first")  # a topic's first group would start at its oldest message anyway
        await trio.sleep(1)
        await mq.admin.purge_topic("T")
        for _ in range(BACKLOG, END):
            await producer.send("T")
        await trio.sleep(10)
        yield lab, at
        nursery.cancel_scope.cancel()


async def start(client, group="g"):
    answer = await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset(group, "T", 0), timeout=3)
    return ResponseCode(answer.code).name if answer.code else int(answer.ext["offset"])


@pytest.mark.parametrize("broker", ["a", "a1"])
async def test_only_an_older_group_gets_the_backlog_also_before_its_heartbeat(broker, autojump_clock):
    async with grown() as (_, at):
        assert await start(await at(broker)) == BACKLOG
        assert await start(await at(broker), "new") == "QUERY_NOT_FOUND"


async def test_a_name_server_that_lacks_the_older_broker_group_does_not_decide_by_answering_first(autojump_clock):
    async with grown(namesrv_addr=f"{NAMES}:9876;10.0.0.200:9876") as (lab, at):
        await lab.start_names("new", "10.0.0.200")
        client = await at("a")
        lab.world.net.clog("names")

        async def heal():
            await trio.sleep(0.3)
            lab.world.net.heal()

        lab.nursery.start_soon(heal)
        assert await start(client) == BACKLOG


async def test_an_old_group_that_is_new_to_the_topic_starts_at_the_end(autojump_clock):
    async with grown() as (_, at):
        old, new = await at("old"), await at("a")
        await old.send("U")
        await old.heartbeat("h", {"U": "*"})
        await trio.sleep(10)
        await new.send("T")
        await trio.sleep(1)
        for client in old, new:
            await client.heartbeat("h", {"U": "*", "T": "*"})
        assert await start(new, "h") == END + 1


@pytest.mark.parametrize("then", ["restart", "promotion"])
@pytest.mark.parametrize(("group", "offset"), [("g", BACKLOG), ("new", END)])
async def test_a_start_without_the_older_broker_group_is_corrected_at_its_return(group, offset, then, autojump_clock):
    async with grown() as (lab, at):
        lab.crash("old")
        await (client := await at("a")).heartbeat(group, kind=NOT_OWN)
        assert await start(client, group) == END
        lab.crash("a")
        await (lab.start_master() if then == "restart" else lab.brokers["a1"].change_role("ASYNC_MASTER"))
        client = await at(master := "a" if then == "restart" else "a1")
        await client.heartbeat(group, kind=NOT_OWN)
        await client.commit(group, "T", 0, END)
        await lab.start_broker("old")
        await trio.sleep(30)
        await client.heartbeat(group, kind=NOT_OWN)
        await trio.sleep(2)
        assert lab.brokers[master].offsets.reset_pending(group, "T", 0) == (group == "g")
        assert await start(client, group) == offset
        assert not lab.brokers[master].offsets.provisional


@pytest.mark.parametrize(
    ("code", "remark", "is_final"),
    [
        (ResponseCode.NO_PERMISSION, "no", True),
        (ResponseCode.SYSTEM_ERROR, "org.apache.rocketmq.acl.common.AclException: No accessKey is configured", True),
        (ResponseCode.SYSTEM_ERROR, "java.lang.NullPointerException", False),
    ],
)
async def test_a_refusal_by_access_control_makes_a_start_final(code, remark, is_final, autojump_clock, monkeypatch, caplog):
    def refuse(*_):
        raise RemoteProtocolError(remark, code)

    async with grown() as (lab, at):
        monkeypatch.setitem(lab.brokers["old"].round.handlers, RequestCode.QUERY_CONSUMER_OFFSET, refuse)
        await (client := await at("a")).heartbeat("new", kind=NOT_OWN)
        assert await start(client, "new") == END
        assert bool(lab.brokers["a"].offsets.provisional) != is_final
        assert ("refuses to say" in caplog.text) == is_final


async def test_a_silent_broker_group_holds_no_new_group_up(autojump_clock):
    async with grown() as (lab, at):
        lab.world.net.cut("broker-a", "broker-old")
        await (client := await at("a")).heartbeat("new")
        assert await start(client, "new") == END


async def test_a_slave_keeps_the_time_across_a_snapshot(autojump_clock):
    async with grown() as (lab, at):
        assert await start(client := await at("a1")) == BACKLOG
        lab.crash("a")
        await lab.start_master()
        await trio.sleep(5)
        assert lab.brokers["a1"].offsets.since_ms("g", "T") is None
        assert await start(client) == BACKLOG


async def test_a_slave_starts_no_group_that_may_be_older(autojump_clock):
    async with grown() as (lab, at):
        lab.crash("old")
        assert await start(await at("a1")) == "SYSTEM_BUSY"
