"""Compaction topics on one broker and on a pair. `features/test_compaction.py` adds random faults."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.broker.features.compacting import SMALL, create, expire, fill, late_slave, read, send, with_snapshot
from simulated.broker.harness import Client, running
from simulated.broker.pair import pair
from simulated.client.lab import take
from simulated.log.step_sizes import calls_in_a_step
from support.defects import known_defect
from support.patching import costly_items
from trmq.broker.features.compaction import writer
from trmq.broker.features.compaction.snapshots import Snapshots
from trmq.broker.service import Broker
from trmq.log.check.check import check_store
from trmq.message import COMPACTED_TOPIC, KEYS, TRACE_TOPIC
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pop import PopMessage

QUEUE = {"topic": "S", "queueId": "0"}


async def test_the_newest_message_of_each_key_outlives_its_log_file(autojump_clock):
    world = World(7)
    async with running(world, **SMALL) as lab:
        client = await lab.client()
        await create(client)
        await send(client, "abacab")
        whole = bytes((await client.pull("S", 3, max_msg_nums=1)).body)
        await expire(client, lab.broker)
        assert await read(client) == "3c 4a 5b"
        assert (await client.pull("S", 1, max_msg_nums=1)).body == whole
        await send(client, "ad")
        assert await read(client, 4) == "4a 5b 6a 7d"
        await expire(client, lab.broker)
        assert (await client.ask(RequestCode.GET_MIN_OFFSET, QUEUE)).ext["offset"] == "0"
    async with running(world, **SMALL) as lab:
        client = await lab.client()
        assert await read(client) == "3c 5b 6a 7d"
        assert await read(client, subscription="A || C") == "3c 6a"
        assert await read(client, subscription="TAGS = 'D'", expression_type="SQL92") == "7d"
        assert (await client.pull(COMPACTED_TOPIC)).code == ResponseCode.TOPIC_NOT_EXIST
        assert (await client.send(COMPACTED_TOPIC)).code == ResponseCode.NO_PERMISSION


async def test_a_pull_skips_nothing_while_retention_is_at_work(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lab.client()
        await create(client)
        await send(client, "aab")
        lab.broker.opened.store_service.cleaner.follow_min = trio.lowlevel.checkpoint  # it has not reached this queue yet
        await expire(client, lab.broker)
        assert await read(client) == "1a 2b"


async def test_many_keys_take_several_snapshots(autojump_clock, monkeypatch):
    monkeypatch.setattr(writer, "KEYS_MAX", 2)
    monkeypatch.setattr(writer, "UNITS_A_STEP", 1)
    async with running(**SMALL) as lab:
        client = await lab.client()
        await create(client)
        await send(client, "abcadeb")
        await expire(client, lab.broker)
        assert await read(client) == "2c 3a 4d 5e 6b"


@known_defect("each further snapshot copies the one before")
async def test_many_keys_are_copied_once(autojump_clock, monkeypatch):
    monkeypatch.setattr(writer, "KEYS_MAX", 2)
    monkeypatch.setattr(writer, "UNITS_A_STEP", 1)
    copied, append = [], writer.SnapshotWriter._append_chunk
    monkeypatch.setattr(writer.SnapshotWriter, "_append_chunk", lambda self, chunk: copied.extend(chunk) or append(self, chunk))
    async with running(**SMALL) as lab:
        await create(client := await lab.client())
        await send(client, "abcdef")
        await expire(client, lab.broker)
    assert len(copied) == 6


async def test_a_search_by_time_finds_kept_messages(autojump_clock):
    async with running(**SMALL) as lab:
        client, times = await lab.client(), []
        await create(client)
        for key in "abcdefg":
            times.append(lab.broker.now_ms())
            await send(client, key)
            await trio.sleep(1)
        await expire(client, lab.broker)
        asked = [QUEUE | {"timestamp": str(ms)} for ms in (*times, lab.broker.now_ms())]
        assert [int((await client.ask(RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, one)).ext["offset"]) for one in asked] == [*range(8)]


@pytest.mark.parametrize("restart", [False, True])
async def test_a_deleted_topic_takes_its_snapshot_with_it(autojump_clock, restart):
    world = World(7)

    async def again(client: Client, broker: Broker) -> None:
        await create(client)
        await send(client, "x")
        await expire(client, broker)
        assert await read(client) == "0x"

    async with running(world, **SMALL) as lab:
        client = await lab.client()
        await create(client)
        await send(client, "abc")
        await expire(client, lab.broker)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "S"})
        if not restart:
            await again(client, lab.broker)
            return
    async with running(world, **SMALL) as lab:
        assert "S" not in lab.broker.topics
        await again(await lab.client(), lab.broker)


async def test_a_full_disk_loses_no_key_and_gets_free_again(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lab.client()
        await create(client)
        await send(client, "aab")
        for _ in range(100):
            await client.send(TRACE_TOPIC, bytes(1000))
        await trio.sleep(10)
        lab.disk.capacity = int(lab.disk.used / 0.92)
        await trio.sleep(60)
        assert lab.broker.store.min_phy
        await send(client, "c")
        assert await read(client) == "1a 2b 3c"


async def test_refusals(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await create(client)
        for properties in {}, {KEYS: " "}, {"DELAY": "1"}, {"TRAN_MSG": "true"}:
            answer = await client.send("S", properties=properties)
            assert (answer.code, answer.remark[:31]) == (ResponseCode.MESSAGE_ILLEGAL, "Required message key is missing")
        await create(client, "", "Plain")
        for topic, attributes in ("S", "-cleanup.policy"), ("S", "+cleanup.policy=DELETE"), ("Plain", "+cleanup.policy=COMPACTION"):
            assert "unchangeable" in (await create(client, attributes, topic)).remark
        assert (await create(client, "")).code == ResponseCode.SUCCESS
        assert (await create(client, topic="%DLQ%g")).code == ResponseCode.INVALID_PARAMETER
        assert (await create(client, "+cleanup.policy=COMPACTION,+message.type=LITE", "L")).code == ResponseCode.INVALID_PARAMETER
        assert (await create(client, "+cleanup.policy=COMPACTION,+queue.type=BatchCQ", "B")).code == ResponseCode.INVALID_PARAMETER


async def test_a_slave_that_begins_at_the_last_file_gets_a_snapshot(autojump_clock):
    async with pair(slaves=0, broker_role="ASYNC_MASTER", **SMALL) as made:
        _, slave = await late_slave(made)
        assert slave.store.min_phy
        assert await read(await made.client("a1")) == "1a 2b"
        slave.stop()
        await trio.sleep(30)
        report = check_store(made.lab.world.host("broker-a1").disk)
        assert report.findings == []


async def test_a_new_slave_keeps_chunks_whose_seal_has_not_come_yet(autojump_clock, monkeypatch):
    seal, go_on = writer.SnapshotWriter._seal, trio.Event()

    async def late(self: writer.SnapshotWriter, end: int):
        await go_on.wait()
        return await seal(self, end)

    monkeypatch.setattr(writer.SnapshotWriter, "_seal", late)
    async with pair(slaves=0, broker_role="ASYNC_MASTER", **SMALL) as made:
        client, slave = await late_slave(made)
        await fill(client)
        await trio.sleep(10)
        await slave.opened.store_service.cleaner.clean(slave.now_ms(), at_once=True)
        go_on.set()
        await trio.sleep(10)
        assert await read(await made.client("a1")) == "1a 2b"


async def test_a_store_without_queue_files_and_topic_table_finds_its_snapshots(autojump_clock):
    world = World(7)
    async with running(world, **SMALL) as lab:
        client = await with_snapshot(lab)
    disk = world.host("broker").disk
    for path in disk.paths():
        if path.startswith(("consumequeue/", "config/topics.json")):
            disk.remove(path)
    for folder in "consumequeue/S/0", "consumequeue/S", *(f"consumequeue/{COMPACTED_TOPIC}/{n}" for n in "01"):
        disk.remove(folder)
    async with running(world, **SMALL) as lab:
        client = await lab.client()
        await send(client, "c")
        assert await read(client) == "1a 2b 3c"


async def test_timers_and_transactions_count_when_they_become_visible(autojump_clock):
    async def checker(message: object) -> bool:
        return True

    async with pair(slaves=0, broker_role="ASYNC_MASTER", **SMALL) as made, made.lab.connect("app") as mq:
        client = await made.client()
        await create(client)
        async with mq.producer(group="shop", checker=checker) as producer:
            await producer.send("S", b"timer", keys=["a"], delay=5)
            async with producer.transaction("S", b"committed", keys=["b"]):
                await send(client, "ab")
        await trio.sleep(120)
        await expire(client, made.lab.brokers["a"])
        assert await read(client) == "2committed 3timer"


async def test_a_consumer_steps_over_holes_and_retries_a_kept_message(autojump_clock):
    async with pair(slaves=0, broker_role="ASYNC_MASTER", **SMALL) as made, made.lab.connect("app") as mq:
        await mq.admin.create_topic("S", queues=1, attributes={"cleanup.policy": "COMPACTION"})
        client = await made.client()
        await send(client, "aabcb")
        await expire(client, made.lab.brokers["a"])
        async with mq.consumer("S", group="g", from_where="first") as consumer:
            first = await anext(aiter(consumer))
            await first.nack()
            assert [(one.body, one.reconsume_times) for one in await take(consumer, 3)] == [(b"c", 0), (b"b", 0), (b"a", 1)]
        async with mq.producer() as producer:
            with pytest.raises(trmq.TrmqError, match="Required message key is missing"):
                await producer.send_batch("S", [producer.prepare("S", b"1", keys=["a"]), producer.prepare("S", b"2")])
        pop = PopMessage("p", "S", -1, 1, 1000, 0, 0, 0)
        assert "cannot be popped" in (await client.ask(RequestCode.POP_MESSAGE, pop)).remark


async def test_a_pull_reads_a_few_seals_at_a_time(autojump_clock, monkeypatch):
    async with running(**SMALL) as lab:
        client, unread = await with_snapshot(lab), iter([True] * 100)
        costly_items(monkeypatch, per_step=32)
        monkeypatch.setattr(Snapshots, "read_seal", lambda _: next(unread, False))  # as at a slave that has just copied them
        seals = calls_in_a_step(monkeypatch, Snapshots, "read_seal")
        await client.pull("S", 0)
    assert seals.longest < 50
