"""A broker on a disk that has no room for a new file, cannot read some bytes, is slow, or is two file systems. Each check is also run with
seeded bugs, which it must notice."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, running
from simulated.broker.stopping import does_not_serve, stops
from trmq.errors import ConnectionLost
from trmq.log.commitlog.segment import segment_name
from trmq.sim.world import World
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import QueryMessage

pytestmark = pytest.mark.slow


async def no_file_can_be_made() -> None:
    """There is no inode for a new key index file. Stored messages are still acknowledged, and queries find them once inodes are free."""
    async with running(max_index_num=11) as lab:
        client = await lab.client()
        assert (await client.send("T", b"0", {"KEYS": "k0"})).code == 0
        lab.disk.inodes = len(lab.disk.paths())
        for number in range(1, 40):
            assert (await client.send("T", b"%d" % number, {"KEYS": f"k{number}"})).code == 0
        await trio.sleep(20)
        assert lab.disk.struck["disk-full"], "the write-back found no room"
        lab.disk.inodes = None
        await trio.sleep(20)
        assert bodies(await client.pull("T", 0, max_msg_nums=100)) == [b"%d" % number for number in range(40)][:32]
        for number in range(40):
            found = await client.ask(RequestCode.QUERY_MESSAGE, QueryMessage("T", f"k{number}", 10, 0, 1 << 62))
            assert bodies(found) == [b"%d" % number]


async def a_stop_without_room_for_a_table() -> None:
    """The broker writes the other tables and stops cleanly."""
    async with running() as lab:
        client = await lab.client()
        assert (await client.send("T")).code == 0
        assert bodies(await client.pull("T")) == [b"hello"]  # creates the group
        await trio.sleep(12)
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": "1"}
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == 0
        lab.disk.fail("write", errno.ENOSPC, path="config/topics.json*", times=1000)
    left = lab.disk._platter.names  # read only: the next incarnation owns the disk
    assert "config/consumerOffset.json" in left
    assert b'"T@g":{0:1}' in left["config/consumerOffset.json"].cache.read(0, 10_000).tobytes()
    assert "abort" not in left


async def a_topic_that_found_no_room_in_its_table() -> None:
    """Its messages survive a clean stop, so the topic must survive too."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        assert (await client.send("T")).code == 0
        await trio.sleep(12)
        lab.disk.fail("write", errno.ENOSPC, path="config/topics.json*", times=1000)
        assert (await client.send("New")).code == 0
    async with running(world) as lab:
        assert lab.broker.opened.store_service.report.how == "clean"
        assert bodies(await (await lab.client()).pull("New")) == [b"hello"]


async def a_consumer_of_a_cold_queue_is_told_of_a_reset() -> None:
    """The consumer keeps running while the broker's machine reboots, so its pull finds an empty page cache."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        for _ in range(5):
            assert (await client.send("T")).code == 0
        await client.pull("T")
        reset = {"topic": "T", "group": "g", "timestamp": "0", "isForce": "true", "queueId": "0", "offset": "2"}
        assert (await client.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == 0
    async with running(world) as lab:
        lab.disk.evict(f"consumequeue/T/0/{0:020d}")
        answer = await (await lab.client()).pull("T", 5)
        assert (answer.remark, answer.ext["nextBeginOffset"]) == ("OFFSET_RESET", "2")


async def a_cold_pull_delays_nobody() -> None:
    """Its reads take 5 s each. Meanwhile the broker answers a pull of cached messages."""
    async with running() as lab:
        slow, quick = await lab.client("slow"), await lab.client("quick")
        for topic in ("Cold", "Hot"):
            assert (await slow.send(topic, topic.encode())).code == 0
            await trio.sleep(10)
        lab.disk.latency = lambda op, path: 5.0 if op == "load" else 0.0
        lab.disk.evict("commitlog/" + segment_name(0))
        found: list[bytes] = []

        async def pull_cold() -> None:
            found.extend(bodies(await slow.pull("Cold")))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(pull_cold)
            await trio.sleep(1)
            assert (await quick.ask(RequestCode.GET_MAX_OFFSET, {"topic": "Hot", "queueId": "0"})).ext["offset"] == "1"
            assert not found
        assert found == [b"Cold"]
        assert not lab.disk.struck["cold-read"]


async def a_pull_that_waits_sets_no_offset_back() -> None:
    """The pull carries a commit. Its consumer commits a later offset and leaves before the disk answers."""
    async with running() as lab:
        client = await lab.client()
        for _ in range(5):
            assert (await client.send("T")).code == 0
        await client.pull("T")
        lab.disk.latency = lambda op, path: 5.0 if op == "load" else 0.0
        queue, store = lab.broker.store.queue("T", 0), lab.broker.store
        assert queue is not None
        shown = f"3:{queue.unit(3)[0]}:{store.store_time('T', 0, 3)}"  # type: ignore[index]
        for last_read, before in ((None, 2), (shown, 4)):
            lab.disk.evict("commitlog/" + segment_name(0))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(client.pull, "T", 4, sys_flag=7, commit_offset=2, last_read=last_read))
                await trio.sleep(1)
                assert lab.broker.offsets.query("g", "T", 0) == before, "who shows what was read is compared first"
                await client.commit("g", "T", 0, before + 2 if last_read is None else 5)
            assert lab.broker.offsets.query("g", "T", 0) == (4 if last_read is None else 5)


async def bytes_that_cannot_be_read() -> None:
    """A request for them stops the broker, with the file and the remedy."""
    async with stops(World(7), f"of commitlog/{segment_name(0)}, so the broker stops: copy the data directory") as lab:
        client = await lab.client()
        for number in range(3):
            assert (await client.send("T", b"%d" % number * 5000)).code == 0
        lab.disk.spoil("commitlog/" + segment_name(0), 8000)
        with suppress(ConnectionLost):
            await client.pull("T", 1, max_msg_nums=1)


async def a_delayed_message_that_cannot_be_read() -> None:
    """The broker skips nothing."""
    async with stops(world := World(7), "commitlog/") as lab:
        client = await lab.client()
        for body in (b"d" * 9000, b"e"):
            assert (await client.send("T", body, {"DELAY": "2"})).code == 0
        lab.disk.spoil("commitlog/" + segment_name(0), 3000)
    async with running(world) as lab:
        await trio.sleep(1)
        assert bodies(await (await lab.client()).pull("T")) == [b"d" * 9000, b"e"]


async def a_segment_whose_beginning_cannot_be_read() -> None:
    """Retention cannot read the segment's age."""
    async with stops(World(7), segment_name(1 << 20), delete_when=";".join(map(str, range(24))), file_reserved_time=1) as lab:
        client = await lab.client()
        for _ in range(30):
            assert (await client.send("T", b"x" * 100_000)).code == 0
        lab.disk.spoil("commitlog/" + segment_name(1 << 20), 0)
    assert lab.broker.store.min_phy == 0


async def a_delayed_message_for_a_queue_that_was_cut() -> None:
    """The broker builds the queue again, and delivers the message."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        for delay in ({}, {}, {"DELAY": "3"}):
            assert (await client.send("T", b"x", delay)).code == 0
    path = "consumequeue/T/0/" + segment_name(0)
    world.host("broker").disk.rot(path, 20, bytes(20))
    async with running(world) as lab:
        await trio.sleep(30)
        assert bodies(await (await lab.client()).pull("T")) == [b"x"] * 3


async def a_start_after_a_reboot_on_a_full_disk() -> None:
    """Stored messages are readable, and retention can free space."""
    world = World(7)
    async with running(world) as lab:
        assert (await (await lab.client()).send("T", b"x")).code == 0
        await trio.sleep(10)
        world.host("broker").crash("power")
    disk = world.host("broker").disk
    disk.fail("write", errno.ENOSPC, path="*.new", times=10)
    async with running(world) as lab:
        assert bodies(await (await lab.client()).pull("T")) == [b"x"]
        before = disk.peek("trmq/role.json")
        await trio.sleep(100)
        assert disk.peek("trmq/role.json") != before, "written when there was room"


async def a_start_on_a_disk_that_filled_after_an_orderly_stop() -> None:
    """There is no space for any new file, not even the abort marker."""
    world = World(7)
    async with running(world) as lab:
        assert (await (await lab.client()).send("T", b"x")).code == 0
    disk = world.host("broker").disk
    disk.capacity, disk.inodes = disk.used, len(disk.paths())
    async with running(world) as lab:
        assert lab.broker.opened.store_service.report.how == "clean"
        assert bodies(await (await lab.client()).pull("T")) == [b"x"]
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert lab.broker.opened.store_service.report.how == "trmq"


async def delayed_messages_whose_queue_cannot_be_read() -> None:
    """The broker does not serve without them."""
    world = World(7)
    async with running(world) as lab:
        assert (await (await lab.client()).send("T", b"later", {"DELAY": "2"})).code == 0
    path = "consumequeue/SCHEDULE_TOPIC_XXXX/1/" + segment_name(0)
    world.host("broker").disk.spoil(path, 0)
    await does_not_serve(world, path)
    async with running(world) as lab:
        await trio.sleep(10)
        assert bodies(await (await lab.client()).pull("T")) == [b"later"]


async def a_start_where_much_but_the_log_cannot_be_read() -> None:
    """The broker rebuilds the index, and scans the log in place of marks and checksums."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        for topic in ("T", "U"):
            assert (await client.send(topic, b"x", {"KEYS": "k"})).code == 0
            await trio.sleep(10)
    for how in ("stop", "kill"):
        disk = world.host("broker").disk
        for path in (
            "index/" + disk.names("index")[0],
            "checkpoint",
            "trmq/checkpoint",
            "trmq/queue-ends",
            "abort",
            "trmq/checksums/" + segment_name(0),
        ):
            if disk.exists(path):
                disk.spoil(path, 0)
        async with running(world) as lab:
            client = await lab.client()
            for topic in ("T", "U"):
                assert bodies(await client.ask(RequestCode.QUERY_MESSAGE, QueryMessage(topic, "k", 10, 0, 1 << 62))) == [b"x"]
                assert bodies(await client.pull(topic)) == [b"x"]
            assert (await client.send(how)).code == 0
            await trio.sleep(10)
            if how == "stop":
                world.host("broker").crash("kill")


async def commit_log_on_another_disk() -> None:
    """Its folder is a mount point: new segments are made there."""
    async with running() as lab:
        lab.disk.mounts = {"commitlog"}
        client = await lab.client()
        for _ in range(30):
            assert (await client.send("T", b"x" * 100_000)).code == 0
        assert len(lab.broker.store.log.segments) > 2


Check = Callable[[], Awaitable[None]]
CHECKS: tuple[Check, ...] = (
    no_file_can_be_made,
    a_stop_without_room_for_a_table,
    a_cold_pull_delays_nobody,
    bytes_that_cannot_be_read,
    commit_log_on_another_disk,
    a_consumer_of_a_cold_queue_is_told_of_a_reset,
    a_pull_that_waits_sets_no_offset_back,
    a_delayed_message_that_cannot_be_read,
    a_segment_whose_beginning_cannot_be_read,
    a_delayed_message_for_a_queue_that_was_cut,
    a_start_after_a_reboot_on_a_full_disk,
    a_topic_that_found_no_room_in_its_table,
    delayed_messages_whose_queue_cannot_be_read,
    a_start_on_a_disk_that_filled_after_an_orderly_stop,
    a_start_where_much_but_the_log_cannot_be_read,
)


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
async def test_trouble(check: Check, autojump_clock: MockClock) -> None:
    await check()
