"""A message is also owed to a consumer group that has subscribed only at another broker group."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from simulated.broker.disk.filling import SMALL, add_files
from simulated.broker.disk.retaining import EXPIRING, define, purge
from simulated.broker.harness import Client
from simulated.client.lab import NAMES, running
from trmq.broker.features.retention import subscribers
from trmq.broker.features.retention.elsewhere import ASK_AGAIN_S
from trmq.broker.serving.handlers.admin import server
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.headers.pull import QueryConsumerOffset
from trmq.wire.roster import retirement

HEARD_S = ASK_AGAIN_S + 10


@asynccontextmanager
async def two_groups(**keys):
    """The group "stopped" has subscribed to T at "old". Then "new" has got that topic."""
    async with running("old") as lab, trio.open_nursery() as nursery:

        async def at(name):
            remoting = RemotingClient(lab.world.host("service"), nursery)
            return Client(await remoting.connection(lab.address(name) if name != "names" else f"{NAMES}:9876"), [], "service")

        await define(old := await at("old"))
        await old.heartbeat("stopped")
        await old.ask(Code.UNREGISTER_CLIENT, {"clientID": "service", "consumerGroup": "stopped"})
        await old.commit("stopped", "T", 0, 0)
        await trio.sleep(10)
        await lab.start_broker("new", **keys)
        await define(await at("new"))
        yield lab, at
        nursery.cancel_scope.cancel()


async def retire(lab, at, name):
    lab.crash(name)
    await trio.sleep(1)
    for code, fields in retirement(name, "C"):
        assert (await (await at("names")).ask(code, fields)).code == 0


async def start(client, group):
    await client.heartbeat(group)
    return int((await client.ask(Code.QUERY_CONSUMER_OFFSET, QueryConsumerOffset(group, "T", 0))).ext["offset"])


def first_offset(lab):
    return lab.brokers["new"].store.queue("T", 0).min_offset


@pytest.mark.parametrize("release", ["group", "topic"])
async def test_age_deletes_nothing_of_a_stopped_group_until_it_is_deleted(autojump_clock, release):
    async with two_groups(**EXPIRING) as (lab, at), lab.connect() as mq:
        await add_files(await at("new"), 10, "T")
        await trio.sleep(3 * ASK_AGAIN_S)
        assert first_offset(lab) == 0

        await (mq.admin.delete_group("stopped") if release == "group" else mq.admin.end_subscription("stopped", "T"))
        await trio.sleep(HEARD_S)
        assert first_offset(lab) == 27
        assert not any("T@stopped" in broker.offsets.began for broker in lab.brokers.values())


async def send_while_another_group_keeps_up(lab, client):
    """Send more than the disk takes. Returns the first refusal, or None."""
    await client.pull(consumer_group="eager")
    await client.commit("eager", "T", 0, 0)
    await trio.sleep(6)
    disk = lab.world.host("broker-new").disk
    disk.capacity = disk.used + (3 << 20)
    await trio.sleep(10)
    for offset in range(300):
        if (await client.send("T", bytes(20_000))).code:
            await trio.sleep(3)
            return await client.send("T")
        await client.commit("eager", "T", 0, offset + 1)
        await trio.sleep(0.1)
    return None


async def test_a_full_disk_refuses_sends_and_names_the_stopped_group(autojump_clock):
    async with two_groups(**SMALL) as (lab, at):
        refusal = await send_while_another_group_keeps_up(lab, await at("new"))
        assert refusal is not None
        assert refusal.code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert "`trmq group delete stopped --topic T --yes`" in refusal.remark
        assert first_offset(lab) == 0


async def test_a_sibling_that_is_never_heard_stops_no_send(autojump_clock):
    async with two_groups(**SMALL) as (lab, at):
        lab.crash("new")
        lab.world.net.cut("broker-new", "broker-old")
        await lab.start_broker("new", **SMALL)
        assert await send_while_another_group_keeps_up(lab, await at("new")) is None


@pytest.mark.parametrize("then", ["returns", "is retired"])
async def test_age_deletes_nothing_while_a_sibling_is_silent(autojump_clock, then):
    async with two_groups(**EXPIRING) as (lab, at):
        lab.crash("old")
        lab.crash("new")
        await lab.start_broker("new", **EXPIRING)
        await add_files(await at("new"), 5)
        await add_files(await at("new"), 10, "T")
        await trio.sleep(3 * ASK_AGAIN_S)
        assert lab.brokers["new"].store.min_phy == 0

        await (lab.start_broker("old") if then == "returns" else retire(lab, at, "old"))
        await trio.sleep(HEARD_S)
        assert lab.brokers["new"].store.min_phy > 0
        assert (first_offset(lab) == 0) == (then == "returns")


async def test_a_slave_answers_for_its_master(autojump_clock):
    async with two_groups(**SMALL) as (lab, at):
        await lab.start_broker("old1", broker_name="old", broker_role="SLAVE", broker_id=1)
        await trio.sleep(30)
        lab.crash("old")
        lab.crash("new")
        await lab.start_broker("new", **SMALL)
        assert await send_while_another_group_keeps_up(lab, await at("new")) is not None


async def with_an_old_queue(client):
    """The queue has lost its first message, and has three more."""
    await client.send("T")
    await purge(client)
    for _ in range(3):
        await client.send("T")
    await trio.sleep(10)


async def test_a_retired_siblings_groups_get_their_backlog_also_after_a_restart(autojump_clock):
    async with two_groups(**SMALL) as (lab, at):
        await with_an_old_queue(await at("new"))
        await retire(lab, at, "old")
        await trio.sleep(HEARD_S)
        lab.crash("new")
        await lab.start_broker("new", **SMALL)
        assert await start(client := await at("new"), "later") == 4
        assert await start(client, "stopped") == 1


async def test_a_topics_first_group_is_the_first_of_the_cluster(autojump_clock):
    async with two_groups(**SMALL) as (_, at):
        await with_an_old_queue(client := await at("new"))
        assert await start(client, "later") == 4
        assert await start(client, "stopped") == 1


async def test_a_group_of_apaches_broker_keeps_no_file_but_starts_at_the_first_message(autojump_clock, monkeypatch):
    class Ignored(server.GetSubscribers, rename=str.upper):
        trmq_page: int | None = None

    monkeypatch.setattr(server, "GetSubscribers", Ignored)
    async with two_groups(**EXPIRING) as (lab, at):
        await (client := await at("new")).heartbeat("first")
        await add_files(client, 10, "T")
        await client.commit("first", "T", 0, 30)
        await trio.sleep(HEARD_S)
        assert first_offset(lab) == 27
        lab.crash("old")
        assert await start(client, "stopped") == 27


async def test_a_long_list_comes_in_pages_and_only_when_it_has_changed(autojump_clock, monkeypatch):
    monkeypatch.setattr(subscribers, "PAGE_KEYS", 2)
    pages = []
    answer = server.list_subscribers
    monkeypatch.setattr(server, "list_subscribers", lambda *asked: pages.append(asked[-1]) or answer(*asked))
    async with two_groups() as (lab, at):
        old = await at("old")
        for group in "abcd":
            await old.heartbeat(group)
        await trio.sleep(5 * ASK_AGAIN_S)
        assert set(lab.brokers["new"].offsets.elsewhere.table) == {f"T@{group}" for group in ("stopped", *"abcd")}
        assert [page for page in pages if page] == [1, 2]
