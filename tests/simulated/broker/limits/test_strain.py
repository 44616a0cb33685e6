"""Requests under strain: a slow disk, a full table, or many requests of one kind."""

from __future__ import annotations

import json
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.admin_requests import consumed
from simulated.broker.harness import bodies, running
from simulated.broker.limits.large import short_steps
from support.patching import costly_items
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.handlers.admin import topic
from trmq.sim.world import World
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import ConsumerData, HeartbeatData, SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import PullMessage


async def test_a_second_try_to_delete_takes_no_offset_into_the_next_life(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await consumed(client, 5)
        await trio.sleep(30)
        lab.disk.latency = 17.0
        client.conn.oneway(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})  # gives up while the second waits
        await trio.sleep(10)
        lab.disk.latency = 0.0
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 0
        assert (await client.send("T", b"new")).code == 0
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert bodies(await (await lab.client()).pull("T", lab.broker.offsets.query("g", "T", 0) or 0)) == [b"new"]


async def test_long_topics_are_not_kept_after_members_disagreed_on_them(autojump_clock: MockClock) -> None:
    async with running() as lab:
        first, second = await lab.client("first"), await lab.client("second")
        await first.heartbeat("g", {"x" * 900_000: "*"})
        await second.heartbeat("g")
        group = lab.broker.clients.consumers["g"]
        assert group.weight < 10
        assert 0 < len(group.conflicts) < 1_000


@pytest.mark.slow
async def test_a_small_heartbeat_for_a_group_with_many_topics_takes_short_steps(autojump_clock: MockClock, monkeypatch) -> None:
    async with running() as lab:
        client, groups = await lab.client(), [f"g{number}" for number in range(10)]
        for group in groups:
            await client.heartbeat(group, dict.fromkeys(map(str, range(1_000)), "*"))
        consumers = [ConsumerData(group, subscription_data_set=[SubscriptionData("T")]) for group in groups]
        costly_items(monkeypatch)
        other, seen = await lab.client("other"), {0}
        other.conn.oneway(RequestCode.HEART_BEAT, None, encode_body(HeartbeatData(client_id="other", consumer_data_set=consumers)))

        class Joined(trio.abc.Instrument):
            def after_task_step(self, task: trio.lowlevel.Task) -> None:
                seen.add(sum(len(group.members) - 1 for group in lab.broker.clients.consumers.values()))

        trio.lowlevel.add_instrument(Joined())
        await trio.sleep(1)
        assert seen == {0, 1, 3, 5, 7, 9, 10}, "a later step has one untimed item, and one that uses its time"


async def test_a_report_of_all_groups_has_a_bounded_number_of_queues(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """One pull adds all 1,024 queues of this topic to it."""
    monkeypatch.setattr("trmq.broker.serving.handlers.admin.consumption.REPORTED_MAX", 2_048, raising=False)
    async with running() as lab:
        client, codes = await lab.client(), []
        for group in "abc":
            await client.pull("BenchmarkTest", consumer_group=group, sys_flag=5)
            codes.append((await client.ask(RequestCode.GET_BROKER_CONSUME_STATS, {"isOrder": "false"})).code)
        assert codes == [0, 0, ResponseCode.INVALID_PARAMETER]


async def test_pulls_with_long_filters_take_turns(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, tags = await lab.client(), "||".join(map(str, range(1_000)))
        await client.send(properties={"TAGS": "999"})
        with short_steps():
            for _ in range(14):
                client.conn.oneway(RequestCode.PULL_MESSAGE, PullMessage("g", "T", 0, 0, 32, 4, 0, 0, 0, tags))
            assert bodies(await client.pull(subscription=tags)) == [b"hello"]
        assert (await client.pull(offset=1, subscription=tags, sys_flag=6)).code == ResponseCode.PULL_NOT_FOUND


@pytest.mark.parametrize("name", ["retryMaxTimes", "groupSysFlag", "consumeTimeoutMinute", "brokerId", "whichBrokerWhenConsumeSlowly"])
async def test_the_numbers_of_a_group_fit_their_types(name: str, autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, end = await lab.client(), 1 << (63 if "broker" in name.lower() else 31)
        for number, code in ((end - 1, 0), (end, ResponseCode.INVALID_PARAMETER)):
            body = json.dumps({"groupName": "g", name: number}).encode()
            assert (await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, body)).code == code


async def test_few_requests_wait_for_the_disk_with_half_an_answer(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded, waiting = trio.Event(), []

    def last_is_cold(disk: object, read: Any) -> Any:
        if read.args[-1] == 200:
            waiting.append(read)
            yield loaded.wait
        return read()

    monkeypatch.setattr(topic, "read_in_steps", last_is_cold)
    async with running() as lab, trio.open_nursery() as nursery:
        lab.broker.topics.create("T", 200 + 1)
        for number in range(20):
            nursery.start_soon((await lab.client(f"c{number}")).ask, RequestCode.GET_TOPIC_STATS_INFO, {"topic": "T"})
        await trio.sleep(1)
        assert 1 < len(waiting) < 10
        loaded.set()


@pytest.mark.parametrize(("sync_s", "done"), [(1.5, True), (100, False)])
@pytest.mark.parametrize(
    ("code", "fields"),
    [
        (RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": "T", "group": "g", "timestamp": "0", "isForce": "true"}),
        (RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g", "cleanOffset": "true"}),
    ],
)
async def test_offsets_that_were_taken_back_stay_so(code: int, fields: Any, sync_s: float, done: bool, autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await consumed(client, 5)
        await trio.sleep(30)
        lab.disk.latency = sync_s
        assert ((await client.ask(code, fields)).code == 0) == done
        lab.disk.latency = 0.0
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert (not lab.broker.offsets.query("g", "T", 0)) == done


async def test_a_new_group_consumes_when_there_is_no_room_for_topics(autojump_clock: MockClock) -> None:
    async with running(auto_create_topic_max=1) as lab:
        client = await lab.client()
        lab.broker.topics.create("T", 1)
        await client.send()
        assert (await client.heartbeat("g")).code == 0
        assert (await client.ask(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {"consumerGroup": "g"})).code == 0
        assert bodies(await client.pull(sys_flag=0)) == [b"hello"]
        assert "%RETRY%g" not in lab.broker.topics


async def test_keys_of_delayed_messages_do_not_pile_up(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"index.key_index.KEYS_A_STEP": 1, "index.key_index.WAITING_MAX": 100, "store.WAITING_MAX": 100}.items():
        monkeypatch.setattr(f"trmq.log.{name}", value)
    async with running() as lab:
        index, waiting = lab.broker.store.index, []
        assert index is not None
        for _ in range(400):
            lab.broker.opened.appender.put(PutRequest("T", 0, b"x", {"DELAY": "3", "KEYS": " ".join("abcdefghij")}))
        await lab.broker.opened.commit()
        await lab.broker.opened.store_service.keys_indexed()
        monkeypatch.setattr(lab.broker.holds, "arrived", lambda *_: waiting.append(len(index.waiting)))
        await trio.sleep(11)
        assert lab.broker.store.queue("T", 0).max_offset == 400
        assert max(waiting) < 100


async def test_retries_of_a_deleted_topic_are_passed_over_in_short_steps(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, many = await lab.client(), dict.fromkeys(map(str, range(3_000)), "a")
        await client.send("%RETRY%g", b"first", {"RETRY_TOPIC": "T"} | many)
        await client.send("%RETRY%g", b"last", many | {"RETRY_TOPIC": "T"})
        await client.send("%RETRY%g", b"stays", {"RETRY_TOPIC": "U", "NO_RETRY_TOPIC": "T"})
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        with short_steps(3_000):
            assert bodies(await client.pull("%RETRY%g")) == [b"stays"]


async def test_costly_delayed_messages_are_delivered_few_in_a_step(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        put, ends = lab.broker.store.append, []
        for _ in range(6):
            lab.broker.opened.appender.put(PutRequest("T", 0, b"x", {"DELAY": "1"}))
        await lab.broker.opened.commit()

        def costly(*args: Any, **named: Any) -> Any:
            autojump_clock.jump(0.003)
            return put(*args, **named)

        monkeypatch.setattr(lab.broker.store, "append", costly)
        monkeypatch.setattr(lab.broker.holds, "arrived", lambda topic, queue_id, end: ends.append(end))
        await trio.sleep(2)
        assert ends == [2, 4, 6]
