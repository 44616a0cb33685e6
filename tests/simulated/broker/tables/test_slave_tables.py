"""A slave copies topics, groups and offsets from its master."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, numbers, slave_role_of
from simulated.broker.pair import OK, pair, put
from trmq.broker.serving.handlers.admin.topic import all_topics
from trmq.broker.state.round import Round
from trmq.log.commitlog.segment import segment_name
from trmq.remoting import Answer, Connection, Job
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.fastjson import run
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.headers.pull import QueryConsumerOffset, UpdateConsumerOffset


async def test_topics_groups_and_offsets_come_at_once(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        topic = CreateTopic("orders", "TBW102", 3, 3, 6, "SINGLE_TAG", False, 0)
        assert (await client.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, topic)).code == OK
        await client.heartbeat("billing", {"orders": "*"})
        await trio.sleep(0.1)
        assert slave.topics.table["orders"].read_queue_nums == 3
        assert "billing" in slave.groups.table
        await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("billing", "orders", 1, 42))
        await trio.sleep(6)
        assert slave.offsets.query("billing", "orders", 1) == 42


@pytest.mark.slow
async def test_a_slave_without_a_master_does_not_tell_of_its_topics_every_second(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """The slave only waits for a new master, perhaps for a whole night."""
    caplog.set_level(logging.INFO)
    async with pair() as two:
        assert (await put(await two.client())).code == OK
        slave, told = two.lab.brokers["a1"], []
        registration = slave.topics.registration

        def counted(topics: Any = None) -> Any:
            told.append(len((found := registration(topics)).topic_config_table))
            return found

        slave.topics.registration = counted  # type: ignore[method-assign]
        two.lab.crash("a")
        caplog.clear()
        await trio.sleep(300)
        assert len(told) > 50, "it asks"
        assert sum(count > 0 for count in told) < 20
        assert len(caplog.records) < 30
        await two.master()
        await trio.sleep(3)
        assert slave.round.replication.link_is_up


@pytest.mark.slow
async def test_a_slave_copies_a_table_of_very_many_topics(autojump_clock: MockClock) -> None:
    """The table exceeds the normal frame limit. Regression: the slave copied no topic, and would have had none after a promotion."""
    async with pair() as two:
        master, slave = two.lab.brokers["a"], two.lab.brokers["a1"]
        names = [f"{number:05}{'x' * 120}" for number in range(45_000)]
        master.topics.table |= {name: TopicConfig(name) for name in names}
        master.topics.update(TopicConfig("last"))
        slave.round.replication.slave.reconnect()  # a link begins with snapshots
        await trio.sleep(10)
        assert names[0] in slave.topics
        assert "last" in slave.topics


async def test_a_slave_waits_for_the_tables_of_a_master_that_has_much_to_do(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large table takes many steps, and other tasks run in between."""

    def in_ten_seconds(round_: Round, conn: Connection, command: Command) -> Answer:
        async def answer() -> bytes:
            await trio.sleep(10)
            return run(all_topics(round_, conn, command))

        return Job(answer)

    async with pair() as two:
        slave = two.lab.brokers["a1"]
        monkeypatch.setitem(two.lab.brokers["a"].round.handlers, RequestCode.GET_ALL_TOPIC_CONFIG, in_ten_seconds)
        two.lab.brokers["a"].topics.update(TopicConfig("new"))
        await trio.sleep(25)
        assert "new" in slave.topics
        two.lab.brokers["a"].topics.update(TopicConfig("newer"))
        await trio.sleep(1)
        two.lab.crash("a")
        await trio.sleep(1)
        await two.master()
        await trio.sleep(5)
        assert slave.round.replication.link_is_up
        assert (await put(await two.client())).code == OK


@pytest.mark.slow
async def test_no_reader_ever_sees_a_table_without_topics(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await put(client)
        await trio.sleep(0.5)
        seen: set[bool] = set()

        async def watch() -> None:
            while True:
                seen.add("T" in slave.topics.table and "SELF_TEST_TOPIC" in slave.topics.table)
                await trio.lowlevel.checkpoint()
                await trio.sleep(0.0005)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            for number in range(20):
                await client.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, CreateTopic(f"t{number}", "TBW102", 1, 1, 6, "SINGLE_TAG", False, 0))
            await trio.sleep(0.2)
            nursery.cancel_scope.cancel()
        assert "t19" in slave.topics.table
        assert seen == {True}


async def test_what_clients_committed_to_the_slave_is_handed_back(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        for _ in range(9):
            await put(client)
        await client.heartbeat("g", {"T": "*"})
        await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 4))
        await trio.sleep(11)
        two.lab.crash("a")
        reader = await two.client("a1")
        assert (await reader.ask(RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset("g", "T", 0))).ext["offset"] == "4"
        assert (await reader.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 7))).code == OK
        await two.master()
        await trio.sleep(3)
        assert two.lab.brokers["a"].offsets.query("g", "T", 0) == 7
        assert two.lab.brokers["a1"].offsets.query("g", "T", 0) == 7
        client = await two.client()
        await client.heartbeat("g", {"T": "*"})
        await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 2))
        await trio.sleep(11)
        assert two.lab.brokers["a1"].offsets.query("g", "T", 0) == 2, "who is set back at the master is set back"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stop", "kill"])
async def test_a_slave_that_restarts_hands_back_its_commits_and_only_once(autojump_clock: MockClock, how: str) -> None:
    """A commit that stayed in the slave's file would undo a later move back."""

    async def restart_slave(meanwhile: Callable[[], Awaitable[object]]) -> None:
        if how == "stop":
            two.lab.brokers["a1"].stop()
        await trio.sleep(6)
        two.lab.crash("a1")
        await meanwhile()
        await two.slave()
        await trio.sleep(3)

    async def commit(host: str, offset: int) -> None:
        client = await two.client(host)
        await client.heartbeat("g", {"T": "*"})
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, offset))).code == OK

    async with pair() as two:
        for _ in range(9):
            await put(await two.client())
        await commit("a", 4)
        await trio.sleep(11)
        two.lab.crash("a")
        await commit("a1", 7)
        await restart_slave(two.master)
        assert [two.lab.brokers[name].offsets.query("g", "T", 0) for name in ("a", "a1")] == [7, 7]
        await restart_slave(partial(commit, "a", 2))
        assert [two.lab.brokers[name].offsets.query("g", "T", 0) for name in ("a", "a1")] == [2, 2]


async def test_a_group_that_reads_from_the_slave_hears_of_a_reset(autojump_clock: MockClock) -> None:
    """The slave redirects the group to the master, which tracks the consumers that know of the reset."""
    async with pair() as two:
        client, reader = await two.client(), await two.client("a1")
        for _ in range(9):
            await put(client)
        await client.heartbeat("g", {"T": "*"})
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 1))).code == OK
        reset = {"topic": "T", "group": "g", "queueId": "-1", "timestamp": "-1", "isForce": "true"}
        assert (await client.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == OK
        await trio.sleep(0.5)
        told = await reader.pull("T", offset=4)
        assert (told.code, numbers(told)[:2], told.body) == (ResponseCode.PULL_RETRY_IMMEDIATELY, (0, 4), b""), "the master is suggested"
        told = await client.pull("T", offset=4)
        assert (told.code, numbers(told)[1]) == (ResponseCode.PULL_OFFSET_MOVED, 9)
        await put(client, b"new")
        assert bodies(await client.pull("T", offset=9)) == [b"new"]
        await trio.sleep(0.5)
        assert bodies(await reader.pull("T", offset=9)) == [b"new"], "who has gone there may read here again"
        assert (await client.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == OK
        await trio.sleep(0.5)
        two.lab.crash("a")
        await trio.sleep(1)
        assert bodies(await reader.pull("T", offset=9)) == [b"new"], "without a master nobody is sent to it"


async def test_offsets_wait_for_the_log(autojump_clock: MockClock) -> None:
    """A slave whose log is behind must not know offsets of messages that it does not have (apache/rocketmq #4771)."""
    async with pair(broker_role="ASYNC_MASTER") as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await client.heartbeat("g", {"T": "*"})
        await put(client)
        await trio.sleep(1)
        two.lab.world.net.delay = lambda source, target, rng: 0.0
        assert slave.round.replication.slave is not None
        slave_role_of(slave).follower.append = lambda offset, records: slave.store.max_phy  # type: ignore[method-assign]  # it hangs
        for _ in range(5):
            await put(client)
        await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 6))
        await trio.sleep(9)
        assert slave.offsets.query("g", "T", 0) is None


async def test_a_slave_believes_since_when_a_group_is_there(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The group is older than this pair, and connects while the master is down. One member starts its queue before the other asks."""
    monkeypatch.setattr("trmq.broker.serving.handlers.consume.offset.YOUNG_BYTES", -1)
    async with pair() as two:
        began_ms = two.lab.brokers["a"].now_ms()
        await (await two.client()).send("T", queue_id=1)
        await trio.sleep(100)
        two.lab.crash("a")
        client = await two.client("a1")
        await client.heartbeat()
        await client.commit("g", "T", 0, 0)
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "1", "beganMs": str(began_ms)}
        assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, fields)).ext["offset"] == "0"


async def test_a_slave_writes_down_that_a_group_is_older_than_was_known(autojump_clock: MockClock) -> None:
    async with pair() as two:
        for ms in (2000, 1000):
            two.lab.brokers["a"].offsets.begin("g", "T", ms)
            await trio.sleep(20)
        two.lab.crash("a")
        two.lab.crash("a1")
        assert (await two.slave()).offsets.since_ms("g", "T") == 1000


async def test_offsets_of_a_former_master_do_not_count_in_the_next_log(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The offsets wait for records that never arrive. The next master's log then grows to the same length."""
    async with pair(broker_role="ASYNC_MASTER") as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await put(client, b"first")
        await trio.sleep(10)
        with monkeypatch.context() as patch:
            patch.setattr("trmq.replica.transfer.SlaveEnd.feed", lambda *_: None)  # the log is still in flight
            disk = two.lab.world.host("broker-a").disk
            disk.latency = lambda op, path: 100.0 if op == "sync" else 0.0
            await put(client, b"lost")
            two.lab.brokers["a"].offsets.commit("g", "T", 0, 2)
            await trio.sleep(1)
            disk.latency = lambda op, path: 0.0
            disk.open("commitlog/" + segment_name(0)).write_at(slave.store.max_phy, bytes(1000))  # as a power cut does
            two.lab.crash("a")
        await two.master(broker_role="ASYNC_MASTER")
        await trio.sleep(3)
        end = slave.store.max_phy
        two.lab.world.host("broker-a1").disk.hold = lambda: 1.0
        await put(await two.client(), b"never read")
        await trio.sleep(0.5)
        two.lab.crash("a")
        await trio.sleep(20)
        assert slave.store.max_phy > end
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0"}
        assert (await (await two.client("a1")).ask(RequestCode.QUERY_CONSUMER_OFFSET, fields)).ext["offset"] == "0"


@pytest.mark.slow
async def test_a_slave_forgets_when_delivered_messages_came(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        for pause_s in [0.1] * 20 + [25, 0.1]:
            await put(client, DELAY="1")
            await trio.sleep(pause_s)
        assert len(two.lab.brokers["a1"].opened.delay.levels[0].seen) == 1
