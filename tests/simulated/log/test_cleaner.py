"""Retention must not block other tasks, although it may read from 1,000 segments and 100,000 queues."""

from __future__ import annotations

import errno

import attrs
import pytest
import trio

from simulated.log.step_sizes import QueuesPerStep
from simulated.log.store_world import SMALL, Machine, everything, put, serving
from support.patching import costly_items
from trmq.errors import ConfigError, DiskFull, TooManyFiles
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.consumequeue.queue_table import REMOVED
from trmq.log.durability.durability import Durability
from trmq.log.durability.marks import MarkKeeper

QUEUES_A_STEP = 32
QUEUES = 5 * QUEUES_A_STEP


@pytest.mark.parametrize("used", [True, False])
async def test_nobody_waits_while_old_segments_go(used: bool, autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    async with serving(machine) as service:
        for number in range(3 * QUEUES):
            put(service, "A", number % QUEUES, b"%d" % number)
            service.store.commit()
        await service.durability.checkpoint()
    async with serving(machine) as service:
        for queue_id in range(QUEUES if used else 0):
            assert service.store.queue("A", queue_id) is not None
        disk, rows, correct_min = machine.disk, QueuesPerStep(), QueueIndex.correct_min
        for path in disk.paths():
            if path.startswith(("commitlog", "consumequeue")):
                disk.evict(path)

        def looked_at(self: QueueIndex, min_phy: int) -> None:
            rows.look()
            correct_min(self, min_phy)

        monkeypatch.setattr(QueueIndex, "correct_min", looked_at)
        costly_items(monkeypatch, per_step=QUEUES_A_STEP - 1)  # a step is timed from the end of its first item
        trio.lowlevel.add_instrument(rows)
        before = disk.struck["cold-read"]
        assert await service.cleaner.clean(machine.now_ms, at_once=True) > 0
        assert disk.struck["cold-read"] == before, "the event loop waited for the disk"
        assert 0 < rows.longest <= QUEUES_A_STEP * (1 if used else 2)
        assert sum(map(len, everything(service).values())) < 3 * QUEUES


async def test_retention_goes_on_after_it_found_no_room(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """Retention rewrites the marks before it deletes segments, and on some file systems a rewrite needs free space."""

    async def no_room(*args: object, **options: object) -> None:
        raise DiskFull("no room for the marks")

    machine = Machine()
    async with serving(machine, attrs.evolve(SMALL, reserve_ms=60_000, delete_when=tuple(range(24)), clean_interval_s=10.0)) as service:
        for _ in range(30):
            put(service, "A", 0, b"x" * 100)
            service.store.commit()
        with monkeypatch.context() as patch:
            patch.setattr(Durability, "durable_flushed", 0)
            patch.setattr(MarkKeeper, "save", no_room)
            for _ in range(20):
                machine.now_ms += 10_000
                await trio.sleep(10)
            assert service.store.min_phy == 0
        machine.now_ms += 10_000
        await trio.sleep(11)
        assert service.store.min_phy > 0


@pytest.mark.parametrize(("call", "error"), [("names", TooManyFiles), ("remove", DiskFull), ("remove", ConfigError)])
async def test_files_of_a_deleted_topic_that_cannot_go_now_stop_no_broker(
    call: str, error: type[Exception], autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Listing a folder takes a descriptor, some file systems need room to remove a name, and a folder may be another user's."""
    machine = Machine()
    original = getattr(machine.disk, call)

    def refused(path: str) -> object:
        if path.startswith(REMOVED):
            raise error("not now")
        return original(path)

    async with serving(machine) as service:
        put(service, "A", 0, b"x")
        service.store.commit()
        await service.flush()
        await service.durability.checkpoint()
        service.store.delete_topic("A")
        monkeypatch.setattr(machine.disk, call, refused)
        await trio.sleep(2 * SMALL.clean_interval_s)
        monkeypatch.undo()
        assert machine.disk.names(REMOVED)
        await trio.sleep(2 * SMALL.clean_interval_s)
        assert not machine.disk.names(REMOVED)


@pytest.mark.parametrize("room", [True, False])
async def test_a_quiet_queue_keeps_its_numbering_when_its_newest_messages_go(room: bool, autojump_clock: object) -> None:
    """If there is no space to write the queue, retention deletes nothing."""
    machine = Machine()
    async with serving(machine, close=False) as service:
        put(service, "quiet", 0, b"x")
        for _ in range(4):
            put(service, "busy", 0, bytes(700))
        service.store.commit()
        await service.flush()
        machine.disk.fail("write", errno.ENOSPC, path="consumequeue/*", times=0 if room else 1)
        if not room:
            assert await service.cleaner.clean(machine.now_ms, at_once=True) == 0
        assert await service.cleaner.clean(machine.now_ms, at_once=True) == 3
    async with serving(machine) as service:
        assert put(service, "quiet", 0, b"y").queue_offset == 1
