"""Static topics in the simulated cluster: logical offsets across remappings, restarts and a promotion."""

from __future__ import annotations

import json
from unittest.mock import Mock

import msgspec
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

import trmq
from simulated.broker.harness import bodies, numbers
from simulated.broker.pair import Pair
from simulated.client.lab import pair, running, take
from simulated.client.static_rig import QUEUE, QUEUES, created, send, three_parts
from trmq.broker.tables import mappings
from trmq.broker.tables.log.changes import ChangeDecoder
from trmq.broker.tables.topics import TopicEntry, TopicTable, queues
from trmq.client.fetch.pull_source import plain_pull
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, RemoteRefused, SendFailed
from trmq.runtime.durable_file import read_file
from trmq.wire.bodies.mapping import Part, QueueMapping
from trmq.wire.codes import RequestCode as Code


@pytest.mark.parametrize("orderly", [False, True])
async def test_producer_and_consumer_follow_a_queue_to_its_new_leader(autojump_clock: MockClock, orderly: bool) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, lab.connect("other") as other, other.producer() as producer:
        operator = await created(lab)
        async with mq.consumer("S", group="g", orderly=orderly) as consumer:
            assert await send(producer) == [0, 1]
            got = await take(consumer, 2)
            await operator.begin_move("b")
            assert await send(producer, 1) == [-1]
            await trio.sleep(5)
            await operator.end_move()
            assert (await producer.send_batch("S", [b"x", b"y"], queue=QUEUE)).offset == 10_001
            got += await take(consumer, 3, within=10)
        assert [(message.queue, message.offset) for message in got] == [(QUEUE, offset) for offset in (0, 1, 10_000, 10_001, 10_002)]
        assert await operator.offset("b", Code.QUERY_CONSUMER_OFFSET) == 10_003
        assert (await operator.ask("a", Code.GET_MAX_OFFSET)).code == 501
        assert {(await producer.send("S", b"any")).queue for _ in range(2)} == set(QUEUES)


async def test_a_late_group_reads_all_parts_and_retries_a_message_of_an_older_one(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        sent = await three_parts(await created(lab), mq)
        async with mq.consumer("S", group="g") as consumer:
            got = await take(consumer, 2)
            await (refused := await anext(consumer)).nack()
            got += [refused, *await take(consumer, 4)]
        assert [message.offset for message in got[:6]] == sent
        assert (got[6].message_id, got[6].reconsume_times) == (refused.message_id, 1)


async def test_a_reader_with_an_old_route_reads_on(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, lab.connect("other") as other, other.producer() as producer:
        operator = await created(lab)
        async with mq.reader("S") as reader:
            reader.seek(QUEUE, 0)
            sent = await send(producer)
            await operator.move("b")
            sent += await send(producer)
            got: list[int] = []
            with trio.fail_after(20):
                while len(got) < 4:
                    got += [message.offset for message in await reader.getmany(timeout=5)]
        assert got == sent


@pytest.mark.parametrize("elects", [False, True])
async def test_offsets_and_times_are_logical_and_a_commit_can_go_back(autojump_clock: MockClock, elects: bool) -> None:
    async with running("b") as lab:
        alone = {"enable_dleger_commit_log": True, "dleger_self_id": "n0", "dleger_peers": f"n0-{lab.world.host('broker-a').ip}:40911"}
        await lab.start_broker("a", **(alone if elects else {}))
        async with lab.connect() as mq:
            with trio.fail_after(60):
                while len(await mq.admin.masters()) < 2:
                    await trio.sleep(1)
            operator, began = await created(lab), lab.world.host("client").wall_ms()
            await three_parts(operator, mq)
            await mq.admin.create_group("g")
        assert [await operator.offset("a", code) for code in (Code.GET_MIN_OFFSET, Code.GET_MAX_OFFSET)] == [0, 20_002]
        for boundary, expected in ("LOWER", [0, 10_000, 20_000, 20_002]), ("UPPER", [0, 1, 10_001, 20_001]):
            times = [{"timestamp": began + ms, "boundaryType": boundary} for ms in (-5_000, 5_000, 15_000, 99_000)]
            assert [await operator.offset("a", Code.SEARCH_OFFSET_BY_TIMESTAMP, **time) for time in times] == expected
        assert abs(int((await operator.ask("a", Code.GET_EARLIEST_MSG_STORETIME)).ext["timestamp"]) - began) < 5_000
        for commit, expected_offset in (20_001, 20_001), (1, 1), (10_001, 10_001), (20_000, 10_002), (10_000, 2), (20_002, 20_002), (0, 0):
            assert (await operator.ask("a", Code.UPDATE_CONSUMER_OFFSET, commitOffset=commit)).code == 0
            assert await operator.offset("a", Code.QUERY_CONSUMER_OFFSET) == expected_offset


async def test_a_consumer_waits_for_the_broker_of_an_older_part_and_mappings_survive_a_power_cut(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        sent = await send(producer)
        await operator.move("b")
        await mq.admin.route("S")
        await trio.sleep(20)  # the messages are flushed
        lab.world.host("broker-a").crash("power")
        sent += await send(producer)
        await trio.sleep(200)  # the name server forgets a
        assert {(await producer.send("S", b"any")).queue for _ in range(3)} == {QUEUE}
        async with mq.consumer("S", group="g") as consumer:
            with trio.move_on_after(20):
                pytest.fail(f"{await anext(consumer)} came before the older messages")
            await lab.start_broker("a")
            assert [message.offset for message in await take(consumer, 4)] == sent
        assert (await operator.ask("a", Code.GET_MAX_OFFSET)).code == 501


async def test_a_consumer_stays_in_a_part_until_its_last_message_is_confirmed(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator, store = await created(lab), lab.brokers["a"].store
        await send(producer, 1)
        store.confirm_limit = store.max_phy  # as with a slow slave
        await send(producer, 1)
        await operator.move("b")
        assert "not confirmed yet" in ((await operator.ask("b", Code.PULL_MESSAGE, **plain_pull(QUEUE, 1, 32))).remark or "")


async def test_a_slave_has_the_mapping_in_apaches_file_until_the_topic_is_deleted(autojump_clock: MockClock) -> None:
    def saved() -> dict[str, dict[str, dict[str, list[dict[str, int]]]]]:
        return dict(json.loads(read_file(lab.world.host("broker-a1").disk, mappings.PATH) or b"")["topicQueueMappingInfoMap"])

    async with pair("b") as lab, lab.connect() as mq:
        operator = await created(lab)
        await three_parts(operator, mq)
        await trio.sleep(5)
        assert [part["logicOffset"] for part in saved()["S"]["hostedQueues"]["0"]] == [0, 10_000, 20_000]
        assert await operator.offset("a1", Code.GET_MAX_OFFSET) == 20_002
        await mq.admin.delete_topic("S")
        await trio.sleep(5)
        assert saved() == {}
        await mq.admin.create_topic("S", queues=1)
        assert [queue.broker_name for queue in (await mq.admin.route("S")).publish] == ["a", "b"]


async def test_a_part_without_messages_is_forgotten_on_request(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        await operator.move("b")
        await send(producer)
        await operator.move("a")
        assert (await operator.ask("a", Code.CLEAN_EXPIRED_CONSUMEQUEUE)).code == 0
        assert await operator.offset("a", Code.GET_MIN_OFFSET) == 10_000


async def test_what_a_remapping_could_lose_is_refused(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        with pytest.raises(SendFailed, match="accepts no delayed"):
            await producer.send("S", b"m", delay=5)
        async with mq.simple_consumer("S", group="g") as popping:
            with pytest.raises(RemoteRefused, match="a pop knows no logical queues"):
                await popping.receive()
        with pytest.raises(ConfigError, match="static topic"):
            await mq.admin.reset_offset("g", "S", to_ms=0)
        await operator.move("b")
        reset = await operator.ask("b", Code.INVOKE_BROKER_TO_RESET_OFFSET, group="g", timestamp=0, isForce="true")
        assert "was remapped" in (reset.remark or "")


FIRST, SECOND = Part("a"), Part("b", 1, 0, 10_000)


@pytest.mark.parametrize(
    ("epoch", "parts", "why"),
    [
        (1, [FIRST, SECOND], "has epoch 2"),
        (3, [FIRST, replace(SECOND, logic_offset=20_000)], "changes the part"),
        (3, [FIRST, replace(SECOND, queue_id=1)], "changes the part"),
        (3, [FIRST], "higher gen"),
        (2, [FIRST, SECOND, Part("a", 2, 1, -1)], "higher epoch"),
        (3, [SECOND, FIRST], "rising"),
        (3, [replace(SECOND, logic_offset=-1)], "rising"),
        (3, [], "rising"),
    ],
)
def test_a_mapping_that_would_change_the_offset_of_a_message_is_refused(epoch: int, parts: list[Part], why: str) -> None:
    old = QueueMapping("S", "b", total_queues=1, epoch=2, hosted_queues={0: [FIRST, SECOND]})
    with pytest.raises(trmq.errors.RemoteProtocolError, match=why):
        mappings.merged(old, replace(old, epoch=epoch, hosted_queues={0: parts}), force=False)
    assert mappings.merged(old, replace(old, hosted_queues={0: [FIRST, replace(SECOND, logic_offset=-1)]}), force=False) == old


def test_the_change_record_of_a_topic_carries_its_mapping() -> None:
    master, slave = (Mock(topics=TopicTable(BrokerConfig(), lambda: 0, lambda names: None, lambda: 0)) for _ in range(2))
    for parts in [FIRST], [FIRST, SECOND]:  # only the mapping changes
        master.topics.update(queues("S", 1), QueueMapping("S", "a", total_queues=1, hosted_queues={0: parts}))
        (change,) = ChangeDecoder([TopicEntry]).decode(msgspec.json.encode([TopicEntry.read(master.topics, "S", None)]))
        assert isinstance(change, TopicEntry)
        change.apply(slave.topics)
        assert slave.topics.mappings == master.topics.mappings


def test_a_topic_gets_the_queues_of_a_mapping_that_was_saved_before_it() -> None:
    saved, loaded = (TopicTable(BrokerConfig(), lambda: 0, lambda names: None, lambda: 0) for _ in range(2))
    saved.update(queues("S", 4), QueueMapping("S", "a", total_queues=1, hosted_queues={0: [Part("a", 0, 3)]}))
    loaded.load_mappings(b"".join(saved.encode_mappings()))
    assert (loaded.get("S"), loaded.mappings) == (saved.get("S"), saved.mappings)


async def test_a_pull_of_an_older_part_waits_before_a_message_that_only_another_member_wants(autojump_clock: MockClock) -> None:
    async def pull(client, tags: str, offset: int) -> tuple[list[bytes], int]:
        answer = await client.pull("S", offset, subscription=tags)
        return bodies(answer), numbers(answer)[1]

    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        await operator.move("b")
        for tag in "paid", "other", "refunded", "paid":
            await producer.send("S", tag, tag=tag, queue=QUEUE)
        await operator.move("a")
        old = await Pair(lab).client("a", "old")
        new = await Pair(lab).client("a", "new")
        await old.heartbeat("g", {"S": "paid"})
        await new.heartbeat("g", {"S": "paid || refunded"})
        assert await pull(old, "paid", 10_000) == ([b"paid"], 10_002)
        assert await pull(old, "paid", 10_001) == ([], 10_002)
        assert await pull(old, "paid", 10_002) == ([], 10_002)
        assert await pull(new, "paid || refunded", 10_002) == ([b"refunded", b"paid"], 10_004)
        assert await pull(old, "paid", 10_004) == ([], 20_000)
