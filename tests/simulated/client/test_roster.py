"""A broker group whose brokers are all down is not forgotten, also by a new client after a restart of the name server."""

import logging
from contextlib import asynccontextmanager

import pytest
import trio

import trmq
from simulated.broker.secured import ROOT, SECURED
from simulated.client.down_group import restart_names, without_b
from trmq.client.admin.admin import Admin
from trmq.cluster_ops.moving import DrainOptions, MoveContext, add_group, drain_groups
from trmq.cluster_ops.survey.changes import preview_group, preview_topic
from trmq.cluster_ops.survey.cluster import survey
from trmq.errors import ConnectionLost
from trmq.route.config_requests import ConfigRequests
from trmq.route.registry import Registry
from trmq.wire.codes import RequestCode
from trmq.wire.roster import ROSTER
from trmq_lab.reporter import Lines

from .lab import NAMES, Scripted, running

CHANGES = {
    "retention": lambda mq: mq.admin.create_topic("T", attributes={"reserve.until.read": "g"}),
    "queues": lambda mq: mq.admin.create_topic("T", queues=3),
    "delete topic": lambda mq: mq.admin.delete_topic("T"),
    "purge": lambda mq: mq.admin.purge_topic("T"),
    "limit": lambda mq: mq.admin.limit_topic("T", 5),
    "retries": lambda mq: mq.admin.create_group("g", retryMaxTimes=3),
    "delete group": lambda mq: mq.admin.delete_group("g"),
    "pause": lambda mq: mq.admin.pause_group("g"),
    "reset": lambda mq: mq.admin.reset_offset("g", "T", to_ms=0),
    "clone": lambda mq: mq.admin.clone_offsets("g", "h", "T"),
    "purge without a route": lambda mq: mq.admin.purge_topic("only_b"),
    "add": lambda mq: add_group(MoveContext(mq, Lines()), "a"),
    "drain": lambda mq: drain_groups(MoveContext(mq, Lines()), ["a"], DrainOptions()),
    "console topic": lambda mq: preview_topic(mq, "new", {"queues": 1}),
    "console group": lambda mq: preview_group(mq, "new", {}),
}


@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_names_the_group_that_would_miss_it(autojump_clock, change):
    async with without_b() as mq:
        with pytest.raises(ConnectionLost, match=r"broker group b has no master now.*trmq ha retire b"):
            await CHANGES[change](mq)


async def test_a_topic_that_the_group_does_not_have_can_be_changed(autojump_clock):
    async with without_b() as mq:
        assert len(await mq.admin.reset_offset("g", "only_a", to_ms=0)) == 1


async def test_a_partial_lag_is_named(autojump_clock, caplog):
    async with without_b() as mq:
        await mq.admin.progress("g")
        assert "the result is partial: broker group b" in caplog.text


@pytest.fixture
def plain_name_server(monkeypatch):
    """As Apache's, it knows nothing of groups that are down."""
    cluster_info = Registry.cluster_info
    monkeypatch.setattr(ConfigRequests, "enrol", lambda *_, **__: None)
    monkeypatch.setattr(Registry, "cluster_info", lambda self, with_down=False: cluster_info(self))


async def test_a_key_value_store_is_all_that_the_name_server_needs(autojump_clock, plain_name_server):
    async with without_b() as mq:
        assert [group["broker"] for group in await survey(mq, None) if group["problems"]] == ["b"]


async def start_apache(lab):
    apache = Scripted(lab, "b", 0, lambda offset: (19, 0, offset))
    await apache.start("U")
    return apache


async def test_a_broker_that_writes_no_entry_is_listed_with_its_topics(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        for topic in "TU":
            await mq.admin.create_topic(topic, queues=1)
        (await start_apache(lab)).host.crash("kill")
        await restart_names(lab)
        assert await mq.admin.purge_topic("T") == 0
        with pytest.raises(ConnectionLost, match="broker group b"):
            await mq.admin.purge_topic("U")


async def test_a_change_enters_a_group_that_nobody_else_lists(autojump_clock, plain_name_server):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        apache = await start_apache(lab)
        await mq.admin.purge_topic("T")
        apache.host.crash("kill")
        await restart_names(lab)
        with pytest.raises(ConnectionLost, match="broker group b"):
            await mq.admin.purge_topic("T")


async def enter_by_hand(mq, name, cluster):
    await mq.admin.name_servers.ask_all(RequestCode.PUT_KV_CONFIG, {"namespace": ROSTER, "key": name, "value": cluster})


async def test_a_group_with_unknown_topics_does_not_count_in_another_cluster(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await enter_by_hand(mq, "far", "other")
        assert await mq.admin.purge_topic("T") == 0


async def test_an_entry_is_audited_unless_its_master_writes_it(autojump_clock, caplog):
    caplog.set_level(logging.INFO, "trmq.audit")
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"changes the entry")
        await trio.sleep(40)
        assert ROSTER not in caplog.text
        await enter_by_hand(mq, "a", "C")
        assert ROSTER in caplog.text


async def test_a_renamed_broker_leaves_no_group_behind(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        lab.crash()
        await restart_names(lab)
        await lab.start_broker("a", broker_name="renamed")
        await trio.sleep(5)
        assert list((await mq.admin.name_servers.roster()).groups) == ["renamed"]


async def test_an_application_repeats_its_settings_during_an_outage(autojump_clock):
    async def declare(mq, delays=(1, 30)):
        await mq.admin.create_topic("T", queues=2, order=True, attributes={"reserve.time": "12"})
        await mq.admin.create_group("g", retryMaxTimes=3, retry_delays=delays)

    async with running("a", "b") as lab, lab.connect() as mq:
        await declare(mq)
        lab.crash("b")
        await trio.sleep(5)
        await declare(mq)
        with pytest.raises(ConnectionLost, match="broker group b"):
            await declare(mq, delays=())


async def test_a_group_that_returns_after_the_route_was_fetched_is_not_skipped(autojump_clock, monkeypatch):
    async with running("a", "b") as lab, lab.connect("earlier") as earlier:
        await earlier.admin.create_topic("T", queues=1)
        await trio.sleep(10)
        lab.crash("b")
        await trio.sleep(1)
        async with lab.connect() as mq:
            route = Admin.route

            async def route_then_return(admin, topic):
                found = await route(admin, topic)
                await lab.start_broker("b")
                return found

            monkeypatch.setattr(Admin, "route", route_then_return)
            with pytest.raises(ConnectionLost, match="broker group b"):
                await mq.admin.purge_topic("T")


async def test_a_client_that_remembers_a_group_does_not_wait_for_it_once_it_is_retired(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq, lab.connect("operator") as operator:
        await mq.admin.create_topic("T", queues=1)
        lab.crash("b")
        await trio.sleep(5)
        await operator.admin.name_servers.forget((await operator.admin.name_servers.roster()).groups["b"])
        assert await mq.admin.purge_topic("T") == 0


@asynccontextmanager
async def split_name_servers():
    """Each of two name servers knows one group."""
    async with running() as lab:
        lab.crash()
        await trio.sleep(1)
        await lab.start_broker("a", **SECURED)
        second = lab.world.host("second").ip
        await lab.start_names("second", second)
        await lab.start_broker("b", **SECURED, namesrv_addr=f"{second}:9876")
        async with trmq.connect(f"{NAMES}:9876;{second}:9876", host=lab.world.host("client"), credentials=ROOT) as mq:
            yield lab, mq


async def test_a_group_that_only_another_name_server_lists_is_changed_and_surveyed(autojump_clock):
    async with split_name_servers() as (_, mq):
        await mq.admin.access.create_user("shop", "secret-2")
        assert await mq.admin.access.limit_user("shop", 5) == ["a", "b"]
        assert [group["broker"] for group in await survey(mq, None) if group["members"]] == ["a", "b"]


async def test_the_name_server_that_alone_keeps_a_lost_group_is_named(autojump_clock, caplog):
    async with split_name_servers() as (lab, mq):
        lab.crash("b")
        await trio.sleep(1)
        await mq.admin.groups()
        assert f"b is known only at name server {lab.world.host('second').ip}:9876" in caplog.text


async def test_a_topic_whose_only_group_is_down_is_not_called_missing(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T")
        await mq.admin.create_topic("OnlyAtB", broker=(await mq.admin.route("T")).address("b"))
        await trio.sleep(1)
        lab.crash("b")
        await trio.sleep(1)
        async with lab.connect("later") as later, later.producer(create_topics=False) as producer:
            with pytest.raises(trmq.SendFailed):
                await producer.send("OnlyAtB", "m")
            with pytest.raises(trmq.RouteNotFound):
                await producer.send("Nowhere", "m")
