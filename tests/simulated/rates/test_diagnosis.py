"""A paused or limited group is named as that, and is not stuck. A real fault in a limited group is still found."""

from contextlib import nullcontext

import pytest
import trio

from simulated.grpc_proxy.rig import running
from simulated.rates.rig import Members, backlog, fill
from trmq.cluster_ops.survey.groups import group_rows, group_view
from trmq.errors import ConfigError, SendFailed
from trmq.metrics.broker.limits import limit_points


async def causes(rig):
    view, (row,) = await group_view(rig.mq, "g"), [row for row in await group_rows(rig.mq, nullcontext) if row["group"] == "g"]
    assert row["findings"] == view["findings"]
    return {finding["cause"]: finding["stuck"] for finding in view["findings"]}


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["resume", "time"])
@pytest.mark.parametrize("kind", ["pull", "grpc-push"])
async def test_a_paused_group_is_not_stuck_nor_just_after_its_pause(autojump_clock, seed, kind, ending):
    async with running(seed) as rig:
        await backlog(rig, 4, queues=2)
        Members(rig, kind)
        await trio.sleep(10)
        await rig.admin.limit_group("g", 1)
        await rig.admin.pause_group("g", seconds=200 if ending == "time" else None)
        await fill(rig.mq, 20)
        await trio.sleep(199)
        assert await causes(rig) == {"paused": False, "limited": False}
        text = (await group_view(rig.mq, "g"))["findings"][0]["text"]
        assert ("UTC" in text, "its lag is 20" in text) == (ending == "time", True)
        await (rig.admin.resume_group("g") if ending == "resume" else trio.sleep(1))
        for _ in range(8):
            await trio.sleep(0.3)
            assert not any((found := await causes(rig)).values())
            assert "paused" not in found


@pytest.mark.slow
async def test_queues_that_wait_minutes_for_their_turn_are_not_stuck_and_the_group_is_not_too_slow(autojump_clock, seed):
    async with running(seed) as rig:
        await backlog(rig, 500, queues=100, rate=1)
        Members(rig, "pull")
        for _ in range(12):
            await trio.sleep(21)
            assert await causes(rig) == {"limited": False}


async def test_a_member_that_hangs_is_found_also_under_a_limit(autojump_clock, seed):
    async with running(seed) as rig:
        await backlog(rig, 20, queues=1, rate=100)
        async with rig.mq.consumer("T", group="g", from_where="first"):
            await trio.sleep(90)
            assert await causes(rig) == {"member_stuck": True, "limited": False}


async def test_the_metrics_have_each_limit_and_how_often_it_has_applied(autojump_clock, seed):
    def points():
        broker = rig.cluster._nodes["a-0"].server
        found = filter(None, limit_points(broker.send_limits, broker.throttles, broker.topics, broker.users))
        return {(point[0].name, *point[1]): point[2] for point in found}

    async with running(seed) as rig, rig.mq.producer(timeout=0.1) as producer:
        assert points() == {}
        await rig.admin.limit_topic("T", 2)
        await backlog(rig, 50, queues=1, rate=30)
        await rig.admin.pause_group("g")
        Members(rig, "pull")
        await trio.sleep(3)
        with pytest.raises(SendFailed):  # while the backlog is paid for, only single messages pass
            await producer.send_batch("T", [producer.prepare("T", "x"), producer.prepare("T", "y")])
        assert points() == {
            ("trmq_consumer_group_rate_limit", "g"): 30,
            ("trmq_consumer_group_paused", "g"): 1,
            ("trmq_consumer_group_held_back_total", "g"): 1,
            ("trmq_send_rate_limit", "topic", "T"): 2,
            ("trmq_sends_refused_by_limit_total", "topic", "T"): 1,
        }


async def test_a_wrong_name_or_rate_changes_nothing(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g")
        for change, complaint in (
            (lambda: rig.admin.pause_group("typo"), "group typo does not exist"),
            (lambda: rig.admin.limit_topic("Typo", 5), "topic Typo does not exist"),
            (lambda: rig.admin.pause_group("TOOLS_CONSUMER"), "system group"),
            (lambda: rig.admin.limit_group("g", 0), "whole number"),
            (lambda: rig.admin.limit_group("g", 2.5), "whole number"),
            (lambda: rig.admin.pause_group("g", seconds=float("nan")), "more than 0"),
        ):
            with pytest.raises(ConfigError, match=complaint):
                await change()
        assert (await rig.admin.group("typo"), (await rig.admin.group("g"))["attributes"]) == (None, {})
