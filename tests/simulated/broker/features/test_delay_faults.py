"""Delayed delivery on a disk that is full, slow or unreadable."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.delayed import QUICK, lateness, send_delayed
from simulated.broker.harness import bodies, running
from simulated.broker.stopping import stops
from trmq.broker.features.delay import service as delay
from trmq.errors import DiskFull
from trmq.runtime.durable_file import replace_file
from trmq.sim.world import World
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import DelayOffsetWrapper


async def test_a_full_disk_only_postpones_delivery(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 1)
        lab.broker.store.deliver_until = -1
        await trio.sleep(3)
        assert lab.broker.store.pull("T", 0, 0, 10, 9999, None).count == 0
        assert lab.broker.opened.delay.levels[0].offset == 0
        lab.broker.store.deliver_until = 1 << 62
        await trio.sleep(2)
        assert lab.broker.store.pull("T", 0, 0, 10, 9999, None).count == 1


async def test_who_has_old_messages_delivered_keeps_nobody_waiting_for_the_disk(autojump_clock: MockClock) -> None:
    """The page cache does not hold them any more. Each is read from a disk that may take ten milliseconds."""
    async with running(**QUICK) as lab:
        client = await lab.client()
        for number in range(20):
            await send_delayed(lab, client, 4, body=b"%d" % number * 9000)
        await trio.sleep(20)
        for path in lab.disk.paths():
            if path.startswith(("commitlog", "consumequeue/SCHEDULE")):
                lab.disk.evict(path)
        lab.disk.struck.clear()
        await trio.sleep(15)
        assert len(lateness(lab, 0, 30)) == 20
        assert not lab.disk.struck["cold-read"]


async def test_a_level_whose_file_cannot_be_opened_now_has_no_other_delivered_twice(autojump_clock: MockClock) -> None:
    """The process, or the machine, has too many files open for a while."""
    async with running(**QUICK) as lab:
        client = await lab.client()
        for level, pause_s in ((4, 20), (3, 8)):
            await send_delayed(lab, client, level)
            await trio.sleep(pause_s)
        lab.broker.store.indexes.files.close()  # as if many other queues had been in use
        for topic, queue_id in (("SCHEDULE_TOPIC_XXXX", 2), ("T", 0)):
            if queue := lab.broker.store.queue(topic, queue_id):
                queue.units(0, 1)
        lab.disk.handles = lab.disk.handles_open
        await trio.sleep(100)
        lab.disk.handles = None
        await trio.sleep(100)
        assert lab.broker.store.pull("T", 0, 0, 1000, 1 << 20, None).count == 2


@pytest.mark.parametrize("seed", range(6))
async def test_the_file_never_runs_ahead_of_the_disk(autojump_clock: MockClock, seed: int) -> None:
    """The progress file is due long before the copies are durable. After a power cut the message must be delivered again."""
    world = World(seed)
    slow = QUICK | {"flush_delay_offset_interval": 50, "flush_interval_commit_log": 60_000}
    async with running(world, **slow) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 1)
        await lab.broker.opened.store_service.flush()
        await trio.sleep(2)
        assert (lab.broker.opened.delay.levels[0].offset, len(lateness(lab, 0, 1))) == (1, 1)
        world.host("broker").crash("power")
    async with running(world, **slow) as lab:
        await trio.sleep(3)
        assert len(lateness(lab, 0, 1)) >= 1


async def test_a_disk_that_fills_in_the_middle_of_a_batch_leaves_no_copies(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        for _ in range(4):
            await send_delayed(lab, client, 1)
        real, calls = lab.broker.opened.appender.put, 0

        def put(*args: Any, **more: Any) -> Any:
            nonlocal calls
            calls += 1
            if calls == 3:
                raise DiskFull("full")
            return real(*args, **more)

        lab.broker.opened.appender.put = put  # type: ignore[method-assign]  # a disk that fills
        await trio.sleep(5)
        assert len(lateness(lab, 0, 1)) == 4
        assert lab.broker.opened.delay.levels[0].offset == 4


async def test_a_read_that_fails_once_loses_no_delayed_message(autojump_clock: MockClock) -> None:
    async with stops(world := World(7), "commitlog/", **QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 1)
        lab.disk.fail("read", path="commitlog/*")
    async with running(world, **QUICK) as lab:
        await trio.sleep(5)
        assert bodies(await (await lab.client()).pull()) == [b"later"]


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["a read fails", "the file is cut"])
async def test_a_message_whose_unit_cannot_be_read_for_a_while_is_kept(trouble: str, autojump_clock: MockClock) -> None:
    """Neither retention nor delivery treats its level as empty."""
    settings: dict[str, Any] = {"file_reserved_time": 1, "mapped_file_size_commit_log": 1 << 16}
    world = World(7)
    # A failed read stops the broker. It builds a truncated file again.
    async with stops(world, "SCHEDULE_TOPIC_XXXX/17", **settings) if trouble == "a read fails" else running(world, **settings) as lab:
        client, path = await lab.client(), f"consumequeue/SCHEDULE_TOPIC_XXXX/17/{0:020d}"
        await send_delayed(lab, client, 18)
        for _ in range(10):
            assert (await client.send("Other", bytes(20_000))).code == 0
        await trio.sleep(5400)
        if trouble == "a read fails":
            lab.disk.fail("read", path=path)
        else:
            lab.disk.open(path).truncate(0)
        await lab.broker.opened.store_service.cleaner.expire(any_hour=True)
        await trio.sleep(1900)
    async with running(world, **settings) as lab:
        await trio.sleep(1900)
        assert bodies(await (await lab.client("later")).pull()) == [b"later"]


async def test_a_read_that_fails_hurries_no_message_whose_level_was_shortened(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, message_delay_level="1s 60s") as lab:
        await send_delayed(lab, await lab.client(), 2)
    async with stops(world, "commitlog/", message_delay_level="1s 5s") as lab:
        await trio.sleep(2)
        lab.disk.fail("read", path="commitlog/*")
    async with running(world, message_delay_level="1s 5s") as lab:
        await trio.sleep(65)
        (late,) = lateness(lab, 0, 60)
        assert 0 <= late < 2


async def test_a_message_that_an_earlier_release_has_passed_over_comes_once_and_not_early(autojump_clock: MockClock) -> None:
    async with running(world := World(7), message_delay_level="1s 2m") as lab:
        await send_delayed(lab, await lab.client(), 2)
    await replace_file(world.host("broker").disk, delay.PATH, encode_body(DelayOffsetWrapper(offset_table={2: 1}, owed=[(2, 0)])))
    for is_owed in True, False:
        async with running(world, message_delay_level="1s 5s") as lab:
            assert (lab.broker.opened.delay.worker.needed_from() == 0) == is_owed
            await trio.sleep(160)
            (late,) = lateness(lab, 0, 120)
            assert late >= 0
