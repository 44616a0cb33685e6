"""A broker whose disk is full or cold, or whose process has no file descriptor left."""

from __future__ import annotations

import errno
from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, running
from simulated.broker.stopping import stops
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.errors import ConnectionLost
from trmq.log.durability import cleaner
from trmq.sim.world import World
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import QueryMessage


async def test_the_operator_hears_of_a_full_disk(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    """Regression: only producers saw the error. The broker logged nothing, and monitoring showed it as healthy."""

    async def problem() -> str:
        return decode_body((await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body, KVTable).table["storeProblem"]

    async with running() as lab:
        client = await lab.client()
        assert (await client.send("T")).code == 0
        assert await problem() == ""
        lab.disk.capacity = lab.disk.used
        for _ in range(5):
            assert (await client.send("T", b"x" * 100_000)).code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert "no space left" in await problem()
        said = [record.getMessage() for record in caplog.records if "refused" in record.getMessage()]
        assert len(said) == 1, said
        assert "no space left" in said[0]
        lab.disk.capacity = None
        await trio.sleep(20)
        assert (await client.send("T")).code == 0
        assert await problem() == ""


@pytest.mark.parametrize("again", [False, True])
async def test_a_full_disk_has_room_for_what_groups_consume(again: bool, autojump_clock: MockClock) -> None:
    """The table's backup is removed to make space, also if the broker started on the full disk."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        for _ in range(3):
            assert (await client.send("T")).code == 0
        await client.pull("T")
        for offset in (1, 2):
            await client.commit("g", "T", 0, offset)
            await trio.sleep(12)
        if not again:
            lab.disk.capacity = lab.disk.used
            await client.commit("g", "T", 0, 3)
            await trio.sleep(12)
        world.host("broker").crash("kill")
    disk = world.host("broker").disk
    if again:
        disk.capacity = disk.used
        async with running(world) as lab:
            client = await lab.client()
            await client.pull("T", 2)
            await client.commit("g", "T", 0, 3)
            await trio.sleep(12)
            world.host("broker").crash("kill")
    world.host("broker").disk.capacity = None
    async with running(world) as lab:
        assert lab.broker.offsets.table["T@g"] == {0: 3}


async def test_no_topic_is_deleted_while_what_groups_consumed_of_it_cannot_be(autojump_clock: MockClock) -> None:
    """The commit log is on another disk with free space. After a crash, the old offsets would hide messages of a recreated topic."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        for _ in range(3):
            assert (await client.send("T", b"old")).code == 0
        await client.pull("T")
        await client.commit("g", "T", 0, 3)
        await trio.sleep(12)
        lab.disk.fail("write", errno.ENOSPC, path="config/*", times=1000)
        answer = await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        assert answer.code == ResponseCode.SYSTEM_ERROR
        assert "free some space" in answer.remark
        assert (await client.send("T", b"new")).code == 0
        world.host("broker").crash("kill")
    async with running(world) as lab:
        client = await lab.client()
        assert bodies(await client.pull("T", lab.broker.offsets.table["T@g"][0])) == [b"new"]


async def test_indexes_without_room_do_not_grow_in_memory_for_ever(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commit log is on another disk, which has room."""
    monkeypatch.setattr(cleaner, "UNINDEXED_BYTES_MAX", 1 << 20)
    async with running() as lab:
        client = await lab.client()
        lab.disk.fail("write", errno.ENOSPC, path="consumequeue/*", times=1000)
        codes = []
        for _ in range(30):
            codes.append((await client.send("T", bytes(100_000))).code)
            await trio.sleep(2)
        assert codes[:10] == [0] * 10
        assert codes[-1] == ResponseCode.SERVICE_NOT_AVAILABLE
        lab.disk._faults.clear()
        await trio.sleep(30)
        assert (await client.send("T")).code == 0


async def test_a_query_that_meets_a_cold_key_index_takes_no_key_of_those_that_wait(autojump_clock: MockClock) -> None:
    """The query indexes the pending keys first. If a cache miss interrupted that, half of a record's keys would be lost."""
    settings = {"max_hash_slot_num": 50_000, "max_index_num": 100_000, "mapped_file_size_commit_log": 1 << 24}
    world = World(7)
    async with running(world, **settings) as lab:
        assert (await (await lab.client()).send("T", b"first", {"KEYS": "first"})).code == 0
    async with running(world, **settings) as lab:  # the index's file has slots on the disk now
        client, store = await lab.client(), lab.broker.store
        for number in range(6):
            lab.broker.opened.appender.put(PutRequest("T", 0, b"x", {"KEYS": " ".join(f"k{number}-{i}" for i in range(1000))}))
        store.commit()
        assert store.index is not None
        assert store.index.keys_waiting
        for path in lab.disk.paths():
            if path.startswith("index/"):
                lab.disk.evict(path)
        for key in ("first", *(f"k{number}-7" for number in range(6))):
            assert (await client.ask(RequestCode.QUERY_MESSAGE, QueryMessage("T", key, 10, 0, 1 << 60))).code == 0, key


async def test_the_first_messages_after_a_reboot_keep_nobody_waiting_for_the_disk(autojump_clock: MockClock) -> None:
    """The page cache is empty, and the broker must read the files of each queue."""
    world = World(7)
    for life in range(2):
        async with running(world) as lab:
            client = await lab.client()
            for path in lab.disk.paths():
                if path.startswith("consumequeue"):
                    lab.disk.evict(path)
            for queue_id in range(4):
                answer = await client.send("T", b"%d" % life, queue_id=queue_id)
                assert answer.ext["queueOffset"] == str(life)
            assert not lab.disk.struck["cold-read"]


async def test_a_new_segment_that_takes_the_last_descriptor_stops_no_broker(autojump_clock: MockClock) -> None:
    """Its first message is refused. The next flush must still sync the segment, and a failed flush stops the broker."""
    async with running() as lab:
        client = await lab.client()
        await trio.sleep(1)
        lab.disk.handles = lab.disk.handles_open + 1
        assert (await client.send("T", b"refused")).code == ResponseCode.SERVICE_NOT_AVAILABLE
        await lab.broker.opened.store_service.flush()
        lab.disk.handles = None
        assert (await client.send("T", b"stored")).code == 0
        assert bodies(await client.pull("T")) == [b"stored"]


async def test_a_full_disk_does_not_take_the_only_copy_of_a_table(autojump_clock: MockClock) -> None:
    """The old file is already renamed to `.bak` when the rename of the new file fails."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        for _ in range(3):
            assert (await client.send("T")).code == 0
        await client.pull("T")
        await client.commit("g", "T", 0, 1)
        await trio.sleep(12)
        lab.disk.fail("rename", errno.ENOSPC, path="config/*.new", times=1000)
        await client.commit("g", "T", 0, 2)
        await trio.sleep(12)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 1


async def test_a_read_that_fails_on_a_full_disk_stops_the_broker(autojump_clock: MockClock) -> None:
    """The store reads the remains of a refused write in order to zero them. Without that, it cannot say that nothing was stored."""
    async with stops(world := World(7), "cannot read") as lab:
        client = await lab.client()
        assert (await client.send("T", b"first")).code == 0
        lab.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        lab.disk.fail("read", path="commitlog/*")
        with suppress(ConnectionLost):
            await client.send("T", b"unknown")
    async with running(world) as lab:
        client = await lab.client()
        assert (await client.send("T", b"last")).code == 0
        assert bodies(await client.pull("T")) in ([b"first", b"last"], [b"first", b"unknown", b"last"])


async def test_a_file_stays_until_its_queue_units_are_on_the_disk(autojump_clock: MockClock) -> None:
    async with running(world := World(7), mapped_file_size_commit_log=1 << 16) as lab:
        lab.disk.fail("create", errno.ENOSPC, path="consumequeue/*", times=1000)
        client = await lab.client()
        for topic in "Idle", "T", "T", "T":
            assert (await client.send(topic, bytes(40_000))).code == 0
        await trio.sleep(10)
        await lab.broker.opened.store_service.cleaner.clean(lab.broker.now_ms(), at_once=True)
        world.host("broker").crash("kill")
    async with running(world, mapped_file_size_commit_log=1 << 16) as lab:
        assert (await (await lab.client()).send("Idle")).ext["queueOffset"] == "1"


@pytest.mark.slow
async def test_a_disk_that_fills_before_the_last_queue_units_are_saved_gets_free_again(autojump_clock: MockClock) -> None:
    async with running(world := World(7), mapped_file_size_commit_log=1 << 19, file_reserved_time=0) as lab:
        client = await lab.client()
        for _ in range(1000):
            await client.send("T")
        await trio.sleep(70)
        for topic in "Idle", "T":
            assert (await client.send(topic, bytes(270_000))).code == 0
        lab.disk.capacity = lab.disk.used
        await trio.sleep(30)
        assert lab.broker.store.min_phy > 0
        world.host("broker").crash("power")
    async with running(world, mapped_file_size_commit_log=1 << 19) as lab:
        assert (await (await lab.client()).send("Idle")).ext["queueOffset"] == "1"


@pytest.mark.parametrize("crash", ["kill", "power"])
async def test_a_full_disk_gets_free_although_the_unsaved_units_need_more_room_than_a_file(autojump_clock: MockClock, crash: str) -> None:
    topics = [f"Idle{number}" for number in range(40)]
    async with running(world := World(7), mapped_file_size_commit_log=1 << 16, file_reserved_time=0) as lab:
        client = await lab.client()
        for topic in topics:
            await client.send(topic)
        for _ in range(60):
            await client.send("T", bytes(2000))
        await trio.sleep(1)
        for files in 1, 2:
            lab.disk.capacity = lab.disk.used
            await trio.sleep(10)
            assert lab.broker.store.min_phy >= files << 16
        lab.disk.capacity = None
        world.host("broker").crash(crash)
    async with running(world, mapped_file_size_commit_log=1 << 16) as lab:
        client = await lab.client()
        assert [(await client.send(topic)).ext["queueOffset"] for topic in (*topics, "T")] == ["1"] * len(topics) + ["60"]
