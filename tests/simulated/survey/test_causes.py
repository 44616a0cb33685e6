"""Why a group does not keep up, and its lag: real clients and brokers in simulated time."""

import gc
from contextlib import AsyncExitStack, nullcontext

import pytest
import trio

from simulated.broker.pair import Pair
from simulated.broker.secured import ROOT, SECURED, user
from simulated.client import static_rig
from simulated.client.lab import ClusterRig, running, take
from simulated.grpc_proxy import rig as grpc
from trmq.client.client import STRATEGIES
from trmq.cluster_ops.survey.groups import group_rows, group_view
from trmq.errors import ConfigError, TrmqError
from trmq.metrics.broker.lag import IN_FLIGHT, LAG, READY, STUCK
from trmq.metrics.broker.source import lag_of
from trmq.sim.world import World

LONG_ENOUGH_S = 90


async def causes(mq, group="g"):
    """The list of all groups must agree with the page of one."""
    view, (row,) = await group_view(mq, group), [row for row in await group_rows(mq, nullcontext) if row["group"] == group]
    found = {finding["cause"]: finding["stuck"] for finding in view["findings"]}
    assert {finding["cause"]: finding["stuck"] for finding in row["findings"]} == found
    assert row["stuck"] == view["stuck"] == any(found.values())
    return found


async def scraped(broker, family):
    points = {}
    for item in lag_of(broker.round).points():
        if callable(item):
            await item()
        elif item is not None and item[0] is family:
            points[item[1]] = item[2]
    return points


async def fill(mq, count, topic="T", **options):
    async with mq.producer() as producer:
        for number in range(count):
            await producer.send(topic, b"%d" % number, **options)


async def work(consumer, seconds=0.0, fails=False):
    async for message in consumer:
        await trio.sleep(seconds)
        await (message.nack() if fails else message.ack())


async def member(stack, lab, name, topic="T", **options):
    mq = await stack.enter_async_context(lab.connect(name))
    return mq, await stack.enter_async_context(mq.consumer(topic, group="g", from_where="first", **options))


@pytest.mark.slow
async def test_a_group_that_keeps_up_has_no_finding_although_its_filter_rejects_everything(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=2)
        async with mq.consumer("T", group="g", filter="paid"), mq.simple_consumer("T", group="p", filter="paid") as popping:
            lab.nursery.start_soon(work, popping)
            for _ in range(30):
                await fill(mq, 4, tag="created")
                await trio.sleep(7)
                assert (await causes(mq), await causes(mq, "p")) == ({}, {})


async def test_a_group_without_members_is_stuck_after_a_minute_and_a_one_off_group_never(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 1)
        for group in "g", "trmq_consume_T":
            async with mq.consumer("T", group=group, from_where="first") as consumer:
                await take(consumer, 1)
        await trio.sleep(LONG_ENOUGH_S)
        assert await causes(mq) == {}
        await fill(mq, 3)
        assert await causes(mq) == {"no_member": False}
        await trio.sleep(LONG_ENOUGH_S)
        assert (await causes(mq), await causes(mq, "trmq_consume_T")) == ({"no_member": True}, {"no_member": False})
        assert await scraped(lab.brokers["a"], STUCK) == {("g", "no_member"): 1}
        assert (await scraped(lab.brokers["a"], LAG))["T", "trmq_consume_T", "false", "true"] == 3
        with pytest.raises(ConfigError, match="does not exist"):
            await group_view(mq, "nobody")


async def test_members_with_different_subscriptions_are_named_until_one_leaves(autojump_clock):
    async with running() as lab, AsyncExitStack() as stack:
        mq, _ = await member(stack, lab, "one", filter="paid || created")
        await mq.admin.create_topic("T", queues=4)
        await member(stack, lab, "two", filter="created || paid")
        await trio.sleep(40)
        assert await causes(mq) == {}
        async with AsyncExitStack() as short:
            other, _ = await member(short, lab, "three", filter="paid")
            await trio.sleep(1)
            (finding,) = (await group_view(mq, "g"))["findings"]
            assert (finding["cause"], finding["values"]["members"][other.client_id]) == ("different_subscriptions", "T (paid)")
        await trio.sleep(1)
        assert await causes(mq) == {}


async def test_a_waiting_queue_is_explained_also_while_the_other_member_restarts(autojump_clock):
    async with running() as lab, AsyncExitStack() as stack:
        mq, _ = await member(stack, lab, "one", filter="paid")
        await mq.admin.create_topic("T", queues=2)
        async with AsyncExitStack() as short:
            _, other = await member(short, lab, "two", filter="refunded")
            lab.nursery.start_soon(work, other)
            await trio.sleep(35)
            async with mq.producer() as producer:
                for _ in range(2):
                    await producer.send("T", b"x", tag="refunded")
            await trio.sleep(150)
            (finding,) = (await group_view(mq, "g"))["findings"]
            assert (finding["cause"], finding["stuck"], finding["values"]["waiting"]) == ("different_subscriptions", True, 1)
        await trio.sleep(5)
        (finding,) = (await group_view(mq, "g"))["findings"]
        assert (finding["stuck"], finding["values"]["absent"]) == (False, ["T (refunded)"])
        await trio.sleep(360)
        assert await causes(mq) == {}


async def test_the_queues_of_all_broker_groups_count_against_the_members(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq, AsyncExitStack() as stack:
        await mq.admin.create_topic("T", queues=1)
        for name in "one", "two":
            await member(stack, lab, name)
        await trio.sleep(30)
        assert await causes(mq) == {}
        await member(stack, lab, "three")
        await trio.sleep(30)
        assert await causes(mq) == {"more_members_than_queues": False}


async def test_a_member_that_hangs_is_named_with_its_message(autojump_clock):
    async with running() as lab, lab.connect() as mq, AsyncExitStack() as stack:
        await mq.admin.create_topic("T", queues=2)
        (good, working), (bad, hanging) = await member(stack, lab, "good"), await member(stack, lab, "bad")
        await trio.sleep(30)
        lab.nursery.start_soon(work, working)
        await fill(mq, 10)
        await take(hanging, 2)
        held = await anext(hanging)
        await trio.sleep(20)
        assert await causes(mq) == {}
        await trio.sleep(LONG_ENOUGH_S)
        view = await group_view(mq, "g")
        (finding,) = view["findings"]
        assert (finding["cause"], finding["values"]["client"]) == ("member_stuck", bad.client_id)
        assert finding["message"] == {"topic": "T", "broker": "a", "queue": held.queue.queue_id, "offset": 2}
        rows = {row["owner"]: (row["lag"], row["stuck"]) for row in view["queues"] if row["topic"] == "T"}
        assert rows == {good.client_id: (0, False), bad.client_id: (3, True)}
        assert await scraped(lab.brokers["a"], STUCK) == {("g", "member_stuck"): 1}


async def test_a_member_that_gets_a_queue_back_is_its_owner_again(autojump_clock):
    """With the kernel, its pulls of that queue have been decided long ago."""

    async def owners():
        await trio.sleep(25)
        await fill(mq, 4)
        await trio.sleep(1)
        return {row["owner"] for row in (await group_view(mq, "g"))["queues"] if row["topic"] == "T"}

    async with running() as lab, lab.connect() as mq, AsyncExitStack() as stack:
        await mq.admin.create_topic("T", queues=2)
        first, consumer = await member(stack, lab, "first")
        lab.nursery.start_soon(work, consumer)
        assert await owners() == await owners() == {first.client_id}
        second = await stack.enter_async_context(lab.connect("second"))
        async with second.consumer("T", group="g"):
            assert await owners() == {first.client_id, second.client_id}
        assert await owners() == {first.client_id}


async def test_a_queue_that_no_member_fetches(autojump_clock, monkeypatch):
    monkeypatch.setitem(STRATEGIES, "average", lambda queues, members, own: list(queues)[:1])
    async with running() as lab, lab.connect() as mq, AsyncExitStack() as stack:
        await mq.admin.create_topic("T", queues=2)
        _, consumer = await member(stack, lab, "one")
        lab.nursery.start_soon(work, consumer)
        await fill(mq, 6)
        await trio.sleep(LONG_ENOUGH_S)
        assert await causes(mq) == {"queue_without_owner": True}
        assert [(row["queue"], row["lag"], row["owner"]) for row in (await group_view(mq, "g"))["queues"] if row["stuck"]] == [(1, 3, None)]


async def test_a_lock_of_a_dead_member_until_it_expires(autojump_clock):
    async with running() as lab, lab.connect() as mq, AsyncExitStack() as stack:
        await mq.admin.create_topic("T", queues=1)
        lab.brokers["a"].round.locks.lock("g", (await mq.admin.route("T")).subscribe, "dead@1", lab.brokers["a"].clock_ms())
        _, consumer = await member(stack, lab, "heir", orderly=True)
        lab.nursery.start_soon(work, consumer)
        await fill(mq, 2)
        await trio.sleep(10)
        (finding,) = (await group_view(mq, "g"))["findings"]
        assert (finding["cause"], finding["values"]["client"]) == ("dead_lock_holder", "dead@1")
        assert finding["values"]["left_ms"] == pytest.approx(50_000, abs=2000)
        await trio.sleep(LONG_ENOUGH_S)
        assert await causes(mq) == {}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["consumer", "simple_consumer"])
@pytest.mark.parametrize("delays", [None, [7, 1000]], ids=["levels", "timers"])
async def test_retries_count_in_the_lag_and_many_are_a_storm(kind, delays, autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g", retry_delays=delays)
        async with getattr(mq, kind)("T", group="g", from_where="first") as consumer:
            lab.nursery.start_soon(work, consumer, 0, True)
            await fill(mq, 30)
            await trio.sleep(28)
            assert await causes(mq) == {"retry_storm": False}
            assert (await group_view(mq, "g"))["lag"] == sum((await scraped(lab.brokers["a"], LAG)).values()) == 30


@pytest.mark.slow
async def test_a_slow_group_gets_the_time_to_catch_up(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 500)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            lab.nursery.start_soon(work, consumer, 1)
            await trio.sleep(200)
            (finding,) = (await group_view(mq, "g"))["findings"]
            assert (finding["cause"], finding["stuck"]) == ("too_slow", False)
            assert finding["values"]["catch_up_ms"] == pytest.approx(300_000, rel=0.2)
            await fill(mq, 200)
            await trio.sleep(20)
            assert (await group_view(mq, "g"))["findings"][0]["values"]["catch_up_ms"] is None


@pytest.mark.slow
async def test_a_slow_group_that_takes_many_queues_in_turn_is_not_stuck(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=16)
        await fill(mq, 320)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            lab.nursery.start_soon(work, consumer, 5)
            for _ in range(4):
                await trio.sleep(100)
                assert await causes(mq) == {"too_slow": False}
                view = await group_view(mq, "g")
                assert view["findings"][0]["values"]["lag"] == view["lag"]


@pytest.mark.slow
async def test_a_member_that_hangs_in_a_quiet_group_is_stuck_and_not_slow(autojump_clock):
    async with running() as lab, lab.connect() as mq, AsyncExitStack() as stack:
        await mq.admin.create_topic("T", queues=16)
        (_, working), (_, hanging) = await member(stack, lab, "good"), await member(stack, lab, "bad")
        await trio.sleep(30)
        lab.nursery.start_soon(work, working)
        await fill(mq, 32)
        await take(hanging, 16)
        await fill(mq, 32)
        await anext(hanging)
        for turn in range(8):
            await trio.sleep(50)
            await fill(mq, 1)
            assert turn == 0 or await causes(mq) == {"member_stuck": True}


async def test_a_group_that_may_not_broadcast_is_told_so(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g", broadcasting=True):
            await trio.sleep(5)
            await mq.admin.create_group("g", consumeBroadcastEnable=False)
            assert await causes(mq) == {"refused": False}


async def test_a_member_that_keeps_dying_at_one_message_stays_stuck(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 3)
        for life in range(10):
            async with mq.consumer("T", group="g", from_where="first") as consumer:
                await anext(consumer)
                await trio.sleep(15)
                assert life < 5 or await causes(mq) == {"member_stuck": True}


async def test_a_member_that_starts_after_a_long_stop_gets_its_own_minute(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 3)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 1)
        await trio.sleep(2 * LONG_ENOUGH_S)
        async with mq.consumer("T", group="g") as consumer:
            await anext(consumer)
            assert await causes(mq) == {}
            await trio.sleep(LONG_ENOUGH_S)
            assert await causes(mq) == {"member_stuck": True}


async def test_what_a_stopped_group_had_fetched_is_ready_again(autojump_clock):
    async def in_flight_and_ready():
        await trio.sleep(1)
        return [sum((await scraped(lab.brokers["a"], family)).values()) for family in (IN_FLIGHT, READY)]

    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 3)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await anext(consumer)
            assert await in_flight_and_ready() == [3, 0]
        assert await in_flight_and_ready() == [0, 3]


async def test_a_group_on_a_static_topic_can_be_stuck(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await static_rig.created(lab)
        async with mq.consumer("S", group="g") as consumer:
            await static_rig.send(producer)
            await take(consumer, 2)
            await trio.sleep(LONG_ENOUGH_S)
            assert await scraped(lab.brokers["a"], STUCK) == {}
        await static_rig.send(producer)
        await trio.sleep(LONG_ENOUGH_S)
        assert await scraped(lab.brokers["a"], STUCK) == {("g", "no_member"): 1}


async def test_a_member_that_hangs_with_a_full_cache_is_named_after_a_restart_of_the_broker(autojump_clock):
    async def report():
        hanging = await Pair(lab).client(name="hanging")
        await hanging.heartbeat("g", {"T": "*"})
        await hanging.commit("g", "T", 0, 0)
        return hanging

    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 3)
        await (await report()).pull()
        lab.crash()
        broker = await lab.start_broker()
        await report()
        await trio.sleep(LONG_ENOUGH_S)
        stuck = await scraped(broker, STUCK)
    assert stuck == {("g", "member_stuck"): 1}


async def test_trmqs_own_member_with_a_full_cache_is_named_after_a_restart_too(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 100)
        async with mq.consumer("T", group="g", from_where="first", prefetch_messages=8) as consumer:
            await (await anext(consumer)).ack()
            await trio.sleep(20)
            lab.crash()
            broker = await lab.start_broker()
            await trio.sleep(2 * LONG_ENOUGH_S)
            assert broker.offsets.pulled.query("g", "T", 0) is None
            (finding,) = (await group_view(mq, "g"))["findings"]
            assert (finding["cause"], finding["values"]["client"]) == ("member_stuck", mq.client_id)
            assert finding["values"]["only_commits"]


async def test_a_member_that_only_commits_is_not_blamed_for_what_a_former_member_fetched(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 3)
        former, successor = await Pair(lab).client(name="former"), await Pair(lab).client(name="successor")
        await former.heartbeat("g", {"T": "*"})
        await former.commit("g", "T", 0, 0)
        await former.pull()
        former.conn.close_soon("the member stops")
        await trio.sleep(1)
        gc.collect()  # the broker forgets a puller when its connection is freed
        await successor.heartbeat("g", {"T": "*"})
        await successor.commit("g", "T", 0, 0)
        await trio.sleep(LONG_ENOUGH_S)
        assert await causes(mq) == {"queue_without_owner": True}


async def test_a_commit_of_a_tool_gives_a_queue_no_owner(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 3)
        await (await Pair(lab).client(name="idle")).heartbeat("g", {"T": "*"})
        await (await Pair(lab).client(name="tool")).commit("g", "T", 0, 0)
        await trio.sleep(LONG_ENOUGH_S)
        assert await causes(mq) == {"queue_without_owner": True}


async def test_a_refusal_explains_only_its_own_queues(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        for topic in "T", "U":
            await mq.admin.create_topic(topic, queues=1)
        await fill(mq, 3)
        async with mq.consumer({"T": "*", "U": "*"}, group="g", from_where="first") as consumer:
            await anext(consumer)
            await mq.admin.create_topic("U", perm=2)
            await trio.sleep(LONG_ENOUGH_S)
            lab.brokers["a"].guard.of_groups.note("g", "a stranger has named the group", trio.current_time())
            assert await causes(mq) == {"refused": False, "member_stuck": True}


async def test_a_topic_that_a_group_has_left_does_not_make_it_stuck_when_it_stops(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        for topic in "T", "U":
            await mq.admin.create_topic(topic, queues=1)
            await fill(mq, 1, topic)
            async with mq.consumer(topic, group="g", from_where="first") as consumer:
                await take(consumer, 1)
                await trio.sleep(30)
        await fill(mq, 1)
        await trio.sleep(LONG_ENOUGH_S)
        assert await causes(mq) == {"no_member": False}


async def test_a_group_that_is_switched_off_is_refused(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g"):
            await trio.sleep(5)
            await mq.admin.create_group("g", consumeEnable=False)
            await fill(mq, 1)
            await trio.sleep(LONG_ENOUGH_S)
            assert await causes(mq) == {"refused": True}


@pytest.mark.slow
@pytest.mark.parametrize("password", ["shop-secret", "wrong"])
async def test_a_consumer_that_access_control_refuses(password, autojump_clock):
    async def try_again_and_again():
        while True:
            with trio.move_on_after(20), pytest.raises(TrmqError):
                async with lab.connect("shop", credentials=type(ROOT)("shop", password)) as shop, shop.consumer("T", group="g") as consumer:
                    await anext(consumer)
            await trio.sleep(10)

    async with trio.open_nursery() as nursery:
        lab = ClusterRig(World(1), nursery)
        await lab.start_names()
        await lab.start_broker(**SECURED)
        async with lab.connect(credentials=ROOT) as mq:
            await mq.admin.create_topic("T", queues=1)
            await mq.admin.create_group("g")
            await mq.admin.reset_offset("g", "T", to_ms=0)
            await mq.admin.access.create_user("shop", user("shop").secret_key)
            await mq.admin.access.allow("shop", "Group:g", "Sub")
            await fill(mq, 1)
            nursery.start_soon(try_again_and_again)
            await trio.sleep(LONG_ENOUGH_S)
            (finding,) = (await group_view(mq, "g"))["findings"]
            assert (finding["cause"], finding["stuck"]) == ("refused", True)
            assert ("wrong password" if password == "wrong" else "Sub on Topic:T") in finding["text"]
            assert "User:" not in finding["text"]
        nursery.cancel_scope.cancel()


async def test_a_grpc_push_consumer_that_hangs_is_named_and_a_retry_is_no_finding(autojump_clock, seed):
    async with grpc.running(seed) as rig:
        client = rig.client("worker")
        await fill(rig.mq, 3)
        failed, *fine = await client.receive("T", "retrying", invisible=None)
        await client.change("retrying", failed, 3600)
        await client.ack("retrying", *fine)
        _first, *others = await (hanging := rig.client("hanging")).receive("T", "g", invisible=None)
        await hanging.ack("g", *others)
        await trio.sleep(LONG_ENOUGH_S)
        view = await group_view(rig.mq, "g")
        assert [(one["cause"], one["values"]["client"], one["message"]["offset"]) for one in view["findings"]] == [
            ("member_stuck", "hanging", 0)
        ]
        assert view["lag"] == 1
        assert await causes(rig.mq, "retrying") == {}


@pytest.mark.parametrize("is_introduced", [True, False])
async def test_a_stopped_group_has_a_lag_on_a_broker_group_that_came_later(is_introduced, autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await fill(mq, 1)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 1)
        later = await lab.start_broker("b")
        if is_introduced:
            await mq.admin.create_group("g")
        await mq.admin.create_topic("T", queues=1)
        await trio.sleep(1)
        await fill(mq, 7, queue=next(queue for queue in (await mq.admin.route("T")).publish if queue.broker_name == "b"))
        (row,) = await group_rows(mq, nullcontext)
        assert row["lag"] == (await group_view(mq, "g"))["lag"] == 7
        assert sum((await scraped(later, LAG)).values()) == 7 * is_introduced


async def test_a_group_has_a_lag_before_its_first_commit(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        lab.brokers["a"].offsets.begin("g", "T")  # as by the heartbeat of a consumer that then dies
        await fill(mq, 4)
        assert [one.lag for one in await mq.admin.progress("g")] == [(await group_view(mq, "g"))["lag"]] == [4]


async def test_all_groups_come_in_pages(autojump_clock, monkeypatch):
    monkeypatch.setattr("trmq.broker.serving.handlers.admin.consumption.PAGE_ITEMS", 2)
    async with running() as lab, lab.connect() as mq:
        for name in "abcde":
            await mq.admin.create_group(name, retryMaxTimes=ord(name))
        assert [(row["group"], row["retries"]) for row in await group_rows(mq, nullcontext)] == [(name, ord(name)) for name in "abcde"]
