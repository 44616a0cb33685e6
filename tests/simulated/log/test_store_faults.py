"""The store on a disk that is full or fails: a refused record leaves no trace."""

from __future__ import annotations

import errno
from contextlib import suppress

import attrs
import pytest
import trio

from simulated.log.store_world import SMALL, Machine, everything, put, serving
from trmq.errors import DiskFailed, DiskFull
from trmq.log import StoreConfig, open_store
from trmq.log.commitlog.checksums import files_of
from trmq.sim.disk import SimDisk
from trmq.sim.pages import PAGE

WIDE = StoreConfig(segment_size=64 << 10, queue_units=100, index_slots=100, index_entries=1000)


async def test_who_waited_for_a_flush_that_failed_is_not_told_that_all_is_durable(autojump_clock: object) -> None:
    machine = Machine()
    service = await open_store(machine, attrs.evolve(SMALL, sync_flush=True))  # type: ignore[arg-type]
    machine.disk.latency = 0.2
    machine.disk.fail("sync", errno.EIO, path="commitlog/*")
    put(service, "A", 0, b"one")
    service.store.commit()
    refused: list[str] = []

    async def flush() -> None:
        try:
            await service.flush()
        except DiskFailed as error:
            refused.append(str(error))

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(flush)
            await trio.sleep(0.01)
    assert len(refused) == 3
    assert service.flushed.value == service.store.flushed == 0
    with pytest.raises(DiskFailed):
        await service.flush()
    await service.close()


@pytest.mark.parametrize("path", ["commitlog/*", "trmq/checksums/*"])
async def test_a_failed_commit_uses_up_no_offset_and_leaves_no_record(path: str, autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, WIDE, close=False) as service:
        put(service, "A", 0, b"one")
        service.store.commit()
        for number in range(3):
            put(service, "A", 0, b"refused%d" % number)
        machine.disk.fail("write", errno.ENOSPC, path=path)
        with pytest.raises(DiskFull):
            service.store.commit()
        assert everything(service) == {("A", 0): [b"one"]}
        assert put(service, "A", 0, b"two").queue_offset == 1
        service.store.commit()
    async with serving(machine, WIDE) as service:
        assert everything(service) == {("A", 0): [b"one", b"two"]}


async def test_no_space_for_the_checkpoint_stops_nothing(autojump_clock: object) -> None:
    """A copy-on-write file system needs space to overwrite. Stored messages are durable without the checkpoint."""
    machine = Machine()
    async with serving(machine, WIDE) as service:
        machine.disk.fail("write", errno.ENOSPC, path="trmq/checkpoint", times=2)
        for number in range(4):
            put(service, "A", 0, b"%d" % number)
            service.store.commit()
            await service.flush()
            assert service.flushed.value == service.store.max_phy
        assert not machine.disk._faults, "it was tried"
    async with serving(machine, WIDE) as service:
        assert everything(service) == {("A", 0): [b"0", b"1", b"2", b"3"]}


async def test_a_new_checkpoint_has_room_for_both_its_slots(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, WIDE, close=False):
        node = machine.disk._platter.names["trmq/checkpoint"]
        assert set(node.cache._pages) == set(range(node.cache.size // PAGE)), "no page of it is a hole"


async def test_refused_records_stay_away_even_if_the_process_dies_at_once(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, close=False) as service:
        put(service, "A", 0, b"one")
        service.store.commit()
        machine.disk.fail("write", errno.ENOSPC, path="commitlog/00000000000000001024")
        for number in range(8):  # goes over into a second segment, where the write fails
            put(service, "A", 0, b"refused%d" % number * 12)
        with pytest.raises(DiskFull):
            service.store.commit()
    async with serving(machine) as service:
        assert service.report.records == 1
        assert everything(service) == {("A", 0): [b"one"]}


async def test_no_space_for_a_segment_refuses_and_resumes(autojump_clock: object) -> None:
    machine = Machine(SimDisk(seed=1, capacity=8192 + 4096 + 1024 + 2500))
    config = attrs.evolve(SMALL, disk_warn_ratio=1.1, disk_force_ratio=1.1, disk_max_ratio=1.1)
    async with serving(machine, config, close=False) as service:
        stored = 0
        with suppress(DiskFull):
            while stored < 40:
                put(service, "A", 0, b"x" * 100)
                service.store.commit()
                stored += 1
        assert 5 < stored < 40
        assert len(everything(service)["A", 0]) == stored
        machine.disk.capacity = None
        await trio.sleep(2)
        assert put(service, "A", 0, b"again").queue_offset == stored
        service.store.commit()
        assert len(everything(service)["A", 0]) == stored + 1


async def test_a_bad_sector_in_the_key_index_prevents_no_start(autojump_clock: object) -> None:
    machine = Machine()
    for key in ("before", "after"):
        async with serving(machine) as service:
            put(service, "A", 0, key.encode(), KEYS=key)
            service.store.commit()
            assert service.store.query("A", key, 9, 0, 1 << 60)[0]
        machine.disk.spoil(f"index/{machine.disk.names('index')[0]}", 44)  # among its slots


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("size", [1, 600])
async def test_checksums_that_cannot_be_taken_back_at_once_do_no_harm(size: int, goes_on: bool, autojump_clock: object) -> None:
    """Where a file system copies on write, shortening a file takes room. The larger group reaches into the next segment."""
    machine = Machine()
    async with serving(machine, close=False) as service:
        put(service, "A", 0, b"first")
        service.store.commit()
        for _ in range(2):
            put(service, "A", 0, b"r" * size)
        machine.disk.fail("write", errno.ENOSPC, path=service.store.log.segments[-1].path)
        machine.disk.fail("truncate", errno.ENOSPC, path="trmq/checksums/*")
        with pytest.raises(DiskFull):
            service.store.commit()
        if goes_on:
            for file in files_of(machine.disk, [0]):  # the system writes back when it likes
                await file.sync()
            await machine.disk.sync_directory("trmq/checksums")
            put(service, "A", 0, b"last")
            service.store.commit()
            await service.flush()
    if goes_on:
        machine.disk = machine.disk.crash("power", kept="none")
    async with serving(machine) as service:
        assert everything(service) == {("A", 0): [b"first", b"last"] if goes_on else [b"first"]}
