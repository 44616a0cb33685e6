"""Lite topics on the wire: subscriptions, pop, acks, expiry and the admin requests."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, running
from simulated.broker.lite_helpers import ack, ask, control, create_group, create_topic, drain, pop, prepared, send
from support.patching import costly_items
from trmq.broker.serving.handlers.consume import lite
from trmq.host import WouldBlock
from trmq.message import LITE_OFFSET, LITE_QUEUE, LITE_SINCE, LITE_TOPIC, UNIQ_KEY, encode_properties
from trmq.sim.world import World
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode, ResponseCode

STALE, CHANGE, INVALID = ResponseCode.NO_MESSAGE, RequestCode.CHANGE_MESSAGE_INVISIBLETIME, ResponseCode.INVALID_PARAMETER


async def test_a_client_gets_its_lite_topics_in_order_from_all_queues(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client())
        for number, body in enumerate(["Aa0", "BB0", "other0", "Aa1", "BB1", "Aa2"]):  # Aa and BB have the same hash
            await send(client, body, queue_id=number % 4)
        assert await pop(client) == []
        assert await control(client, "Aa", "BB", "empty") == 0
        lab.broker.opened.lite.index._cache.clear()
        assert [got[:3] for got in await pop(client)] == [(name, i, f"{name}{i}") for name, n in (("Aa", 3), ("BB", 2)) for i in range(n)]


async def test_a_lite_topic_gives_nothing_while_a_message_has_no_ack(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, other = await prepared(await lab.client()), await lab.client("other")
        await send(client, "a0", "a1", "a2", "a3")
        for one in client, other:
            await control(one, "a")
        first, second, third = await pop(client, maxMsgNum=3)
        assert await ack(client, second) == 0
        assert await pop(other, pollTime=9_000) == []
        again = await pop(other, pollTime=9_000)
        assert [(got.body, got.times) for got in again] == [("a0", 1), ("a2", 1)]
        assert [await ack(client, got) for got in (first, second, third, again[0]._replace(offset=3))] == [STALE, 0, STALE, STALE]
        assert [await ack(other, got) for got in (*again, *again)] == [0] * 4
        assert await drain(client) == ["a3"]
        assert (lab.broker.opened.lite.loans, lab.broker.opened.lite.loans.leased) == ({}, 0)


@pytest.mark.parametrize("attributes", [{}, {"wildcard": "true"}])
async def test_a_waiting_pop_is_answered_at_an_arrival_and_at_an_ack(autojump_clock: MockClock, attributes: dict[str, str]) -> None:
    async with running() as lab, trio.open_nursery() as nursery:
        client = await prepared(await lab.client(), **attributes)
        await control(client, "a")
        nursery.start_soon(send, client, "a0", "a1")
        (first,) = await pop(client, pollTime=5_000, maxMsgNum=1)

        async def ack_later() -> None:
            await trio.sleep(1)
            await ack(client, first)

        nursery.start_soon(ack_later)
        assert [got.body for got in await pop(client, pollTime=5_000)] == ["a1"]


async def test_the_invisible_time_can_change_and_a_suspended_delivery_does_not_count(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client())
        await send(client, "a0", "a1")
        await control(client, "a")
        assert await ack(client, (await pop(client))[0], CHANGE, invisibleTime=1_000, suspend="true") == 0
        again = await pop(client, pollTime=2_000)
        assert [got.times for got in again] == [0, 0]
        assert await ack(client, again[1], CHANGE, invisibleTime=20_000) == 0
        assert await pop(client, pollTime=19_000) == []
        assert [got.times for got in await pop(client, pollTime=2_000)] == [1, 1]


async def test_groups_have_their_own_positions_and_subscriptions_can_end(autojump_clock: MockClock) -> None:
    async with running(max_lite_subscription_count=4) as lab:
        client = await prepared(await lab.client())
        await create_group(client, "h")
        await send(client, "a0", "b0", "c0")
        await control(client, "a", "b", "c")
        await control(client, "b", "c")
        await control(client, "c", action="PARTIAL_REMOVE")
        await control(client, "a", "b", group="h", action="PARTIAL_ADD")
        assert (await drain(client), await drain(client, consumerGroup="h")) == (["b0"], ["a0", "b0"])
        assert await control(client, "x", "y", action="PARTIAL_ADD") == ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED
        await control(client, action="COMPLETE_REMOVE")
        await send(client, "b1")
        assert await pop(client) == []
        await trio.sleep(181)
        client = await lab.client()
        assert await pop(client, consumerGroup="h") == []
        assert lab.broker.opened.lite.subscribers.count == len(lab.broker.opened.lite.subscribers.table) == 0


@pytest.mark.parametrize(("reset", "expected"), [("false", ["a1"]), ("true", ["a0", "a1"])])
async def test_a_new_subscriber_takes_over_an_exclusive_lite_topic(autojump_clock: MockClock, reset: str, expected: list[str]) -> None:
    async with running() as lab:
        old, new = await prepared(await lab.client("old"), model="Exclusive", reset_offset_exclusive=reset), await lab.client("new")
        await send(old, "a0")
        for _ in range(2):
            await control(old, "a", action="PARTIAL_ADD")
        assert await drain(old) == ["a0"]
        await control(new, "a", action="PARTIAL_ADD")
        await send(old, "a1")
        assert (await drain(old), await drain(new)) == ([], expected)
        notice = {"liteTopic": "a", "consumerGroup": "g", "clientId": "old"}
        assert [(told.code, told.ext) for told in old.told + new.told] == [(RequestCode.NOTIFY_UNSUBSCRIBE_LITE, notice)]


async def test_one_of_several_who_take_over_at_once_keeps_the_lite_topic(autojump_clock, monkeypatch):
    costly_items(monkeypatch)
    async with running() as lab:
        await control(await prepared(await lab.client("old"), model="Exclusive"), "a", action="PARTIAL_ADD")
        clients = [await lab.client(f"new{number}") for number in range(8)]
        for _ in range(10):
            async with trio.open_nursery() as nursery:
                for client in clients:
                    nursery.start_soon(partial(control, client, "a", action="PARTIAL_ADD"))
            assert len(list(lab.broker.opened.lite.subscribers.of("T", "a"))) == 1


async def test_a_rival_during_a_subscriptions_move_does_not_undo_the_move(autojump_clock, monkeypatch):
    async with running() as lab:
        client = await prepared(await lab.client(), model="Exclusive", reset_offset_exclusive="true")
        await send(client, "a0")
        waiting, ready, move = trio.Event(), trio.Event(), lite._move

        def cold_move(*arguments):
            if not ready.is_set():
                waiting.set()
                raise WouldBlock(ready.wait)
            move(*arguments)

        monkeypatch.setattr(lite, "_move", cold_move)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(control, client, "a", action="PARTIAL_ADD", offsetOption={"type": "POLICY", "value": 2}))
            await waiting.wait()
            await control(rival := await lab.client("rival"), "a", action="PARTIAL_ADD")
            ready.set()
        await send(client, "a1")
        assert (await drain(rival), await drain(client)) == ([], ["a1"])


async def test_a_subscription_can_move_the_group(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client(), reset_offset_unsubscribe="true")
        await send(client, "a0", "a1")
        await trio.sleep(1)
        middle = lab.broker.now_ms()
        await send(client, "a2", "a3")
        for kind, value, count in ("POLICY", 2, 0), ("POLICY", 1, 4), ("POLICY", 0, 0), ("OFFSET", 1, 3), ("TAIL_N", 1, 1):
            await control(client, "a", action="PARTIAL_ADD", offsetOption={"type": kind, "value": value})
            assert len(await drain(client)) == count, (kind, value)
        await control(client, "a", action="PARTIAL_ADD", offsetOption={"type": "TIMESTAMP", "value": middle})
        assert await drain(client) == ["a2", "a3"]
        for action in "PARTIAL_REMOVE", "PARTIAL_ADD":
            await control(client, "a", action=action)
        assert len(await drain(client)) == 4


async def test_a_silent_lite_topic_expires_and_begins_again_without_the_old_positions(autojump_clock: MockClock) -> None:
    async with running(min_lite_ttl=90_000) as lab:
        client = await prepared(await lab.client(), "+lite.topic.expiration=1")
        await send(client, "a0", "a1", "a2", "b0", "c0")
        await control(client, "a")
        assert await drain(client, 2) == ["a0", "a1"]
        (old,) = await pop(client, invisibleTime=500_000)
        await trio.sleep(80)
        await send(client, "b1")
        await trio.sleep(20)
        await send(client, "a7")
        assert await ack(client, old) == STALE
        await control(client, "a", "b", "c")
        assert [got[1:3] for got in await pop(client)] == [(0, "a7"), (0, "b0"), (1, "b1")]


async def test_a_repeated_send_and_a_forwarded_message_keep_the_offsets_whole(autojump_clock: MockClock) -> None:
    async with running(duplicate_window_keys=1000) as lab:
        client = await prepared(await lab.client())
        forged = {LITE_OFFSET: "9", LITE_SINCE: "0", LITE_QUEUE: "%LMQ%$T$z"}
        for properties in {UNIQ_KEY: "A"}, {UNIQ_KEY: "A"}, forged:
            assert (await client.send("T", b"x", {LITE_TOPIC: "a", **properties})).code == 0
        assert (await client.send("T", b"x", {"KEYS": "L#a L#a$1"})).code == 0
        lab.broker.opened.lite.index._cache.clear()
        await control(client, "a")
        assert [got.offset for got in await pop(client)] == [0, 1]


async def test_bad_input_is_refused(autojump_clock: MockClock) -> None:
    async with running(enable_lmq=True) as lab:
        client = await prepared(await lab.client())
        await create_group(client, "all", wildcard="true")
        for properties in {LITE_TOPIC: "a$b"}, {LITE_TOPIC: "a" * 129}, {LITE_TOPIC: "a", "DELAY": "1"}, {LITE_QUEUE: "%LMQ%x"}:
            assert (await client.send("T", b"x", properties)).code == ResponseCode.MESSAGE_ILLEGAL
        batch = encode_batch([(0, b"x", encode_properties({LITE_TOPIC: "a"}))])
        assert (await client.send("T", batch, batch=True)).code == ResponseCode.MESSAGE_ILLEGAL
        await client.send("Plain")
        await client.heartbeat("unbound")
        wrong: list[dict[str, Any]] = [{"topic": "Plain"}, {"consumerGroup": "unbound"}, {"maxMsgNum": 33}, {"clientId": "c" * 256}]
        assert [(await ask(client, **fields)).code for fields in wrong] == [INVALID] * 4
        assert (await ask(client, topic="None")).code == ResponseCode.TOPIC_NOT_EXIST
        assert (await ask(client, consumerGroup="none")).code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
        assert (await control(client, "a b"), await control(client, "a", group="unbound")) == (INVALID, INVALID)
        assert await control(client, "a", group="all", action="PARTIAL_ADD") == ResponseCode.ILLEGAL_OPERATION
        assert (await client.ask(RequestCode.LITE_SUBSCRIPTION_CTL)).code == ResponseCode.ILLEGAL_OPERATION
        assert (await create_topic(client, "+lite.topic.expiration=43201")).code == (await client.pull(lite_topic="a")).code == INVALID
        lab.broker.groups.forbid_reading("g", "T", True)
        assert (await ask(client)).code == ResponseCode.NO_PERMISSION
    async with running(message_index_enable=False) as lab:
        assert "messageIndexEnable" in str((await (await lab.client()).send("T", b"x", {LITE_TOPIC: "a"})).remark)


async def info(client: Client, code: int, **fields: str) -> Any:
    answer = await client.ask(code, fields)
    assert answer.code == 0, answer.remark
    return json.loads(bytes(answer.body))


async def test_the_admin_requests_count_lite_topics_and_lags(autojump_clock: MockClock) -> None:
    async with running(min_lite_ttl=0) as lab:
        client = await prepared(await lab.client(), "+lite.topic.expiration=1")
        await send(client, "old0")
        await trio.sleep(61)
        await send(client, "a0", "a1", "done0")
        await trio.sleep(1)
        await send(client, "b0", "b1", "b2", queue_id=1)
        await control(client, "done", "a")
        assert await drain(client, 2) == ["done0", "a0"]
        assert (await info(client, RequestCode.GET_LITE_GROUP_INFO, group="g"))["totalLagCount"] == 1
        await control(client, "b")
        parent = await info(client, RequestCode.GET_PARENT_TOPIC_INFO, topic="T")
        assert parent == {"topic": "T", "ttl": 1, "groups": ["g"], "lmqNum": 3, "liteTopicCount": 3}
        group = await info(client, RequestCode.GET_LITE_GROUP_INFO, group="g", topK="1")
        tops = [[one["liteTopic"] for one in group[name]] for name in ("lagCountTopK", "lagTimestampTopK")]
        assert (group["totalLagCount"], tops) == (4, [["b"], ["a"]])
        offsets = (await info(client, RequestCode.GET_LITE_GROUP_INFO, group="g", liteTopic="a"))["liteTopicOffsetWrapper"]
        assert (offsets["consumerOffset"], offsets["brokerOffset"]) == (1, 2)


async def test_a_group_that_acknowledges_nothing_leaves_room_for_others_and_frees_its_own_at_its_deletion(autojump_clock, monkeypatch):
    monkeypatch.setattr("trmq.broker.features.lite.search.LEASES_MAX", 4)
    async with running() as lab:
        client = await prepared(await lab.client())
        await create_group(client, "h")
        await send(client, *(f"{name}0" for name in "abcde"))
        await control(client, *"abcde")
        await control(client, "a", group="h")
        answers = [await ask(client, maxMsgNum=1, invisibleTime=3_600_000) for _ in range(5)]
        assert answers[-1].code == ResponseCode.SYSTEM_BUSY
        assert await drain(client, consumerGroup="h") == ["a0"]
        await client.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"})
        assert lab.broker.opened.lite.loans.leased == 0


async def test_a_complete_list_does_not_share_an_exclusive_lite_topic(autojump_clock):
    async with running() as lab:
        old, new = await prepared(await lab.client("old"), model="Exclusive"), await lab.client("new")
        await control(new, "a", action="PARTIAL_ADD")
        await control(old, "a", "b")
        await send(old, "a0", "b0")
        assert await drain(old) == ["b0"]
        assert await drain(new) == ["a0"]


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")], ids="-".join)
async def test_the_later_subscriber_wins_in_any_order_of_the_lists_and_the_other_is_told(autojump_clock, order):
    async with running() as lab:
        old, new = await prepared(await lab.client("old"), model="Exclusive"), await lab.client("new")
        for client, since_ms in map({"old": (old, 1000), "new": (new, 2000)}.__getitem__, order):
            await control(client, "a", trmqSinceMs=[since_ms])
        await send(old, "a0")
        assert await drain(old) == []
        assert await drain(new) == ["a0"]
        assert [told.ext["clientId"] for told in old.told + new.told] == ["old"]


@pytest.mark.parametrize("times", [{}, {"trmqSinceMs": [1 << 50]}], ids=["no times", "clock ahead"])
async def test_the_lists_of_a_former_subscriber_take_nothing_back(autojump_clock, times):
    async with running() as lab:
        old, new = await prepared(await lab.client("old"), model="Exclusive"), await lab.client("new")
        await control(old, "a", **times)
        await control(new, "a", action="PARTIAL_ADD")
        for _ in range(2):
            await control(old, "a", **times)
        await send(old, "a0")
        assert await drain(new) == ["a0"]


async def test_a_client_without_times_repairs_a_lost_subscription_by_its_next_list(autojump_clock):
    async with running() as lab:
        old, new = await prepared(await lab.client("old"), model="Exclusive"), await lab.client("new")
        await control(old, "a", action="PARTIAL_ADD")
        await control(new, "b")
        await control(new, "a", "b")
        await send(old, "a0")
        assert await drain(old) == []
        assert await drain(new) == ["a0"]


async def test_a_list_with_too_few_times_is_refused(autojump_clock):
    async with running() as lab:
        assert await control(await prepared(await lab.client()), "a", "b", trmqSinceMs=[1]) == INVALID


async def test_a_notification_for_a_lite_consumer_is_refused(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client())
        assert (await ask(client, RequestCode.NOTIFICATION, queueId=-1, bornTime=0, isLiteConsumer="true")).code == INVALID


@pytest.mark.parametrize("change", ["+lite.topic.expiration=20", "-lite.topic.expiration", "-trmq.state.lite.expired"])
async def test_a_longer_expiration_brings_no_lite_topic_back(autojump_clock: MockClock, change: str) -> None:
    async with running(world := World(1), min_lite_ttl=60_000) as lab:
        client = await prepared(await lab.client(), "+lite.topic.expiration=1")
        await send(client, "a0", "b0", "c0")
        await trio.sleep(40)
        await send(client, "b1")
        await trio.sleep(30)
        assert [(await create_topic(client, one)).code for one in ("+lite.topic.expiration=10", change)] == [0, 0]
    async with running(world, min_lite_ttl=60_000) as lab:
        await trio.sleep(70)
        await send(client := await lab.client(), "c1")
        await control(client, "a", "b", "c")
        assert sorted(await drain(client)) == ["b0", "b1", "c1"]


async def test_no_client_declares_lite_topics_expired(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await prepared(await lab.client(), f"+trmq.state.lite.expired={1 << 60}:{1 << 60}")
        await send(client, "a0")
        await control(client, "a")
        assert await drain(client) == ["a0"]


async def test_a_longer_minimum_prolongs_only_the_lite_topics_that_are_left(autojump_clock: MockClock) -> None:
    async with running(world := World(1), min_lite_ttl=60_000) as lab:
        await send(client := await prepared(await lab.client(), "+lite.topic.expiration=1"), "a0")
        await trio.sleep(70)
        await send(client, "b0")
    async with running(world, min_lite_ttl=600_000) as lab:
        await trio.sleep(100)
        await control(client := await lab.client(), "a", "b")
        assert await drain(client) == ["b0"]
