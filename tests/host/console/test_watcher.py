"""What the console remembers, in simulated time."""

import random
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import AsyncMock, patch

import pytest
import trio

import trmq.testing
from trmq.cli.tools.ha_cluster import forget_group
from trmq.client.admin import Admin
from trmq.client.core.instance import Instance
from trmq.cluster_ops.survey.groups import group_rows
from trmq.console.picture import LOST_MS
from trmq.console.series import POINTS_MAX, Series
from trmq.console.watcher import FRESH_WAIT_S, REST, TABLES_S, UNVISITED_S, VISIT_S, Watcher
from trmq.errors import RequestTimeout

SETTLED_S = 15


@asynccontextmanager
async def watched(**shape):
    async with trmq.testing.cluster(seed=1, topics=["orders"], **shape) as cluster, trmq.connect(cluster.namesrv) as mq:
        await mq.admin.create_group("billing")
        watcher = Watcher(mq, lambda: int(trio.current_time() * 1000))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watcher.run)
            nursery.start_soon(keep_visiting, watcher)
            await trio.sleep(SETTLED_S)
            yield cluster, watcher
            nursery.cancel_scope.cancel()


async def keep_visiting(watcher):
    while True:
        await watcher.visit()
        await trio.sleep(TABLES_S)


def events(watcher):
    return [(event["kind"], event.get("address")) for event in reversed(watcher.timeline.events)]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "controller"])
async def test_an_election_is_seen_while_the_name_server_is_down(mode, autojump_clock):
    async with watched(mode=mode) as (cluster, watcher):
        master = await cluster.master()
        old = cluster.address(master)
        assert events(watcher) == [("started", None), ("master", old)]
        await cluster.kill("namesrv")
        await cluster.kill(master)
        await trio.sleep(2 * SETTLED_S)
        (group,) = watcher.picture.groups
        assert {("namesrv_down", cluster.namesrv), ("down", old), ("new_master", group["master"])} <= set(events(watcher))
        assert [member["lag_bytes"] for member in group["members"] if member["role"] == "SLAVE"] == [0]
        assert ("orders" in watcher.topics, list(watcher.lags)) == (True, ["billing"])
        assert "no name server answers" in watcher.sampled["groups"].error
        await cluster.restart("namesrv")
        await trio.sleep(3 * SETTLED_S)
        assert [address for kind, address in events(watcher) if kind == "down"] == [old], "an empty name server is no outage of brokers"
        assert not watcher.sampled["groups"].error


@pytest.mark.slow
async def test_a_lost_broker_stays_for_a_while_and_a_deleted_group_goes(autojump_clock):
    async with watched() as (cluster, watcher):
        await watcher.mq.admin.delete_group("billing")
        await cluster.kill("a-1")
        await trio.sleep(SETTLED_S)
        assert sorted(member["alive"] for member in watcher.picture.groups[0]["members"]) == [False, True]
        assert watcher.lags == {}
        watcher.picture.take(watcher.sampled["brokers"].ms + LOST_MS, [], [])
        assert watcher.picture.groups == []


@pytest.mark.slow
async def test_the_lag_is_partial_until_a_lost_broker_group_is_retired(autojump_clock, caplog, monkeypatch):
    async with watched(groups=2, slaves=0, role="async_master") as (cluster, watcher):
        admin = watcher.mq.admin
        await admin.create_topic("%DLQ%billing", queues=1)
        await admin.topic_stats("orders")
        await trio.sleep(SETTLED_S)
        await trio.sleep(1)  # between two samples: one that waits for a silent broker is followed by a long rest
        await cluster.kill("b-0")
        points = watcher.totals["lag"].points()
        await trio.sleep(SETTLED_S)
        await admin.topic_stats("orders")
        await admin.topic_stats("orders")
        assert caplog.text.count("lacks some queues") == 1
        monkeypatch.setattr("trmq.console.watcher.group_rows", AsyncMock(return_value=[]))
        await trio.sleep(SETTLED_S)
        assert "partial" in watcher.sampled["groups"].error
        assert (watcher.totals["lag"].points(), list(watcher.lags)) == (points, ["billing"])
        await forget_group(watcher.mq, "b", force=True)
        await trio.sleep(SETTLED_S)
        assert [group["broker"] for group in watcher.picture.groups] == ["a"]
        assert (watcher.sampled["groups"].error, watcher.lags) == ("", {})
        assert watcher.totals["lag"].points() != points


async def test_all_groups_cost_one_request(autojump_clock):
    async with trmq.testing.cluster(seed=1, slaves=0, role="async_master") as cluster, trmq.connect(cluster.namesrv) as mq:
        for number in range(10):
            await mq.admin.create_group(f"group-{number}")
        with (
            patch.object(Instance, "ask", autospec=True, side_effect=Instance.ask) as asks,
            patch.object(Admin, "cluster", autospec=True, side_effect=Admin.cluster) as lists,
        ):
            await group_rows(mq, nullcontext)
        assert (asks.call_count, lists.call_count) == (1, 1)


async def test_a_slow_sample_is_followed_by_a_rest_also_if_it_fails(autojump_clock):
    starts = []

    async def sample():
        starts.append(trio.current_time())
        await trio.sleep(3)
        raise RequestTimeout("no answer")

    with trio.move_on_after(3 * REST):
        await Watcher(None, int)._follow_table("groups", sample)
    assert len(starts) == 1


@pytest.mark.parametrize("sample_s", [0.1, 100], ids=["quick", "hanging"])
async def test_a_table_is_sampled_seldom_until_a_visitor_comes(autojump_clock, sample_s):
    watcher = Watcher(None, int)
    ends = []
    takes_s = 0

    async def sample():
        await trio.sleep(takes_s)
        ends.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watcher._follow_table, "groups", sample)
        await trio.sleep(2.5 * UNVISITED_S["groups"])
        assert ends == [0, UNVISITED_S["groups"], 2 * UNVISITED_S["groups"]]
        takes_s = sample_s
        came = trio.current_time()
        await watcher.visit()
        assert trio.current_time() - came == pytest.approx(min(sample_s, FRESH_WAIT_S))
        await watcher.visit()
        assert trio.current_time() - came <= FRESH_WAIT_S, "only the first request waits"
        if sample_s < FRESH_WAIT_S:
            assert len(ends) == 4, "the visitor gets a new sample"
            await trio.sleep(VISIT_S)
            assert len(ends) >= 3 + VISIT_S / TABLES_S
        nursery.cancel_scope.cancel()


async def test_consoles_that_start_together_do_not_ask_together(autojump_clock):
    times = []

    async def sample():
        times.append(trio.current_time())

    with trio.move_on_after(UNVISITED_S["groups"]):
        async with trio.open_nursery() as nursery:
            for seed in range(3):
                nursery.start_soon(Watcher(None, int, random.Random(seed).uniform)._follow_table, "groups", sample)
    assert len(set(times) - {0}) == 3


def test_a_series_keeps_only_its_newest_points():
    series = Series()
    for ms in range(POINTS_MAX + 5):
        series.add(ms, 2 * ms)
    assert series.points(2 * POINTS_MAX) == [(ms, 2 * ms) for ms in range(5, POINTS_MAX + 5)]
