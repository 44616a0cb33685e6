"""A broker group whose brokers are all down is not forgotten, also by a new client after a restart of the name server."""

from contextlib import asynccontextmanager

import pytest
import trio

from trmq.errors import ConnectionLost
from trmq.route.config_requests import ConfigRequests
from trmq.route.registry import Registry
from trmq.survey.changes import preview_group, preview_topic
from trmq.survey.cluster import survey

from .lab import Scripted, running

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
    "console topic": lambda mq: preview_topic(mq, "new", {"queues": 1}),
    "console group": lambda mq: preview_group(mq, "new", {}),
}


async def restart_names(lab):
    await trio.sleep(1)
    lab.world.host("names").crash("kill")
    await trio.sleep(1)
    await lab.start_names()
    await trio.sleep(10)


@asynccontextmanager
async def without_b():
    async with running("a", "b") as lab:
        async with lab.connect("earlier") as mq:
            await mq.admin.create_topic("T", queues=1)
            await mq.admin.create_topic("only_a", queues=1, broker=lab.address("a"))
            await mq.admin.create_group("g")
        await trio.sleep(1)
        lab.crash("b")
        await restart_names(lab)
        async with lab.connect() as mq:
            yield mq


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


async def test_a_key_value_store_is_all_that_the_name_server_needs(autojump_clock, monkeypatch):
    """As Apache's, this one knows nothing of groups that are down."""
    cluster_info = Registry.cluster_info
    monkeypatch.setattr(ConfigRequests, "enrol", lambda *_, **__: None)
    monkeypatch.setattr(Registry, "cluster_info", lambda self, with_down=False: cluster_info(self))
    async with without_b() as mq:
        assert [group["broker"] for group in await survey(mq, None) if group["problems"]] == ["b"]


async def test_a_broker_that_writes_no_entry_is_listed_and_may_have_any_topic(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        apache = Scripted(lab, "b", 0, lambda offset: (19, 0, offset))
        await apache.start("U")
        apache.host.crash("kill")
        await restart_names(lab)
        with pytest.raises(ConnectionLost, match="broker group b"):
            await mq.admin.purge_topic("T")
