"""Writes that block in the kernel: the records that are buffered meanwhile, and the effects of a refusal or a crash."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from contextlib import suppress

import attrs
import pytest
import trio

from simulated.log.store_world import SMALL, Machine, everything, put, serving
from trmq.errors import DiskFull
from trmq.host import WouldBlock
from trmq.log import StoreService
from trmq.log.commitlog.checksums import read_groups
from trmq.log.follower import Follower
from trmq.sim.disk import Crash

LARGE = attrs.evolve(SMALL, segment_size=64 << 10)


def held_for(machine: Machine, service: StoreService, seconds: float) -> WouldBlock:
    """Commit with a write that blocks."""
    machine.disk.hold = lambda: seconds
    with pytest.raises(WouldBlock) as caught:
        service.store.commit()
    machine.disk.hold = None
    return caught.value


async def test_what_is_held_is_there_when_it_is_over(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, LARGE) as service:
        put(service, "A", 0, b"one")
        blocked = held_for(machine, service, 4.0)
        put(service, "A", 0, b"two")
        put(service, "B", 0, b"three")
        assert everything(service) == {}
        with pytest.raises(WouldBlock):
            service.store.commit()
        await blocked.over()
        service.store.commit()
        assert everything(service) == {("A", 0): [b"one"]}
        service.store.commit()
        assert everything(service) == {("A", 0): [b"one", b"two"], ("B", 0): [b"three"]}


async def test_a_held_write_that_is_refused_takes_along_what_was_built_upon_it(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, LARGE) as service:
        put(service, "A", 0, b"one")
        service.store.commit()
        put(service, "A", 0, b"two")
        blocked = held_for(machine, service, 4.0)
        put(service, "A", 0, b"three")
        put(service, "B", 0, b"four")
        machine.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        await blocked.over()
        with pytest.raises(DiskFull):
            service.store.commit()
        assert put(service, "A", 0, b"five").queue_offset == 1
        assert put(service, "B", 0, b"six").queue_offset == 0
        service.store.commit()
        assert everything(service) == {("A", 0): [b"one", b"five"], ("B", 0): [b"six"]}


async def test_only_so_much_is_gathered_while_a_write_is_held(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.log.commitlog.commit_log.HELD_BYTES_MAX", 1000)
    machine = Machine()
    async with serving(machine, LARGE) as service:
        put(service, "A", 0, b"one")
        blocked = held_for(machine, service, 4.0)
        for _ in range(4):
            put(service, "A", 0, bytes(100))
        with pytest.raises(WouldBlock):
            put(service, "A", 0, bytes(600))
        service.store.rollback()  # drops the buffered records; the held write stays
        assert put(service, "A", 0, b"two").queue_offset == 1
        await blocked.over()
        service.store.commit()
        put(service, "A", 0, bytes(2000))  # there is room again
        service.store.commit()
        assert everything(service) == {("A", 0): [b"one", b"two", bytes(2000)]}


async def test_a_store_that_closes_waits_for_what_is_held(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, LARGE) as service:
        put(service, "A", 0, b"one")
        held_for(machine, service, 4.0)
    async with serving(machine, LARGE) as service:
        assert service.report.how == "clean"
        assert everything(service) == {("A", 0): [b"one"]}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "os", "power"])
async def test_a_crash_while_writes_are_held_loses_nothing_that_was_committed(autojump_clock: object, how: Crash, seed: int) -> None:
    """Each round writes groups, some of them held, and crashes. All records whose `commit` returned must survive, in order."""
    rng, machine, kept = random.Random(seed), Machine(), list[bytes]()
    for round_ in range(12):
        service: StoreService
        async with serving(machine, attrs.evolve(LARGE, segment_size=4096), close=False) as service:
            found = everything(service).get(("A", 0), [])
            assert found[: len(kept)] == kept
            assert all(body.startswith(b"%d/" % (round_ - 1)) for body in found[len(kept) :])
            kept = found
            machine.disk.hold = lambda: rng.choice((0.0, 0.0, 0.3))
            waiting: list[bytes] = []
            for number in range(rng.randrange(30)):
                body = b"%d/%d" % (round_, number) + bytes(rng.randrange(200))
                put(service, "A", 0, body)
                waiting.append(body)
                try:
                    service.store.commit()
                    kept, waiting = kept + waiting, []
                except WouldBlock as blocked:
                    if rng.random() < 0.2:
                        break
                    await blocked.over()
                    service.store.commit()
                    kept, waiting = kept + waiting, []
                if rng.random() < 0.2:
                    await service.flush()
            if how != "kill":
                await service.flush()
        machine.disk.hold = None
        if how != "kill":
            machine.disk = machine.disk.crash(how)
    async with serving(machine, attrs.evolve(LARGE, segment_size=4096), close=False) as service:
        assert everything(service).get(("A", 0), [])[: len(kept)] == kept


def checksummed(machine: Machine, service: StoreService) -> int:
    """How many records of the log have a checksum in the files."""
    groups = (read_groups(machine.disk, segment.base) for segment in service.store.log.segments)
    return sum(len(checks) for found in groups for _, _, checks in found)


async def test_a_slave_has_the_checksums_of_its_records_before_it_dispatches_them(autojump_clock: object) -> None:
    source, slave = Machine(), Machine()
    async with serving(source, LARGE) as master, serving(slave, LARGE) as service:
        for number in range(230):
            put(master, "A", 0, b"%d" % number)
        data = master.store.log.read(0, master.store.commit())
        assert data is not None
        Follower(service.store).append(0, data)
        assert checksummed(slave, service) == 230


async def test_no_checksum_is_lost_because_others_were_held(autojump_clock: object, seed: int) -> None:
    rng, source, slave = random.Random(seed), Machine(), Machine()
    config = attrs.evolve(LARGE, segment_size=rng.choice((4096, 64 << 10)))
    async with serving(source, config) as master, serving(slave, config) as service:
        for number in range(400):
            put(master, "A", number % 3, b"%d" % number)
        master.store.commit()
        follower, log = Follower(service.store), master.store.log
        slave.disk.hold = lambda: rng.choice((0.0, 0.3))
        while (at := service.store.max_phy) < log.max_phy:
            segment = log.segment_at(at)
            assert segment is not None
            size = 0
            view = segment.file.read_at(at - segment.base, min(segment.end, log.max_phy) - at)
            while size < len(view) and rng.random() < 0.98:
                size += int.from_bytes(view[size : size + 4], "big")
            if size:
                try:
                    follower.append(at, view[:size])
                except WouldBlock:
                    await service.settle()
            try:
                while follower.dispatch(rng.choice((500, 1 << 20))):
                    pass
            except WouldBlock as blocked:
                if rng.random() < 0.5:
                    await blocked.over()
        while True:
            try:
                if not follower.dispatch(1 << 20):
                    break
            except WouldBlock as blocked:
                await blocked.over()
        slave.disk.hold = None
        await service.durability.checkpoint()
        assert everything(service) == everything(master)
        assert checksummed(slave, service) == 400


async def test_several_wait_for_what_is_held_and_one_of_them_writes_more(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, LARGE) as service:
        for number in range(3):
            put(service, "A", 0, b"%d" % number)
            service.store.commit()

        async def settle_and_write(writes: Callable[[], object]) -> None:
            await service.settle()
            machine.disk.hold = lambda: 1.0
            with suppress(WouldBlock):
                writes()

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(settle_and_write, lambda: (put(service, "A", 0, b"more"), service.store.commit()))
        machine.disk.hold = None


async def test_a_truncation_waits_for_a_held_write(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, LARGE, close=False) as service:
        put(service, "A", 0, b"one")
        at = service.store.commit()
        put(service, "A", 0, b"two")
        held_for(machine, service, 4.0)
        await service.truncate(at)
        await trio.sleep(5)
    async with serving(machine, LARGE) as service:
        assert everything(service) == {("A", 0): [b"one"]}


async def test_a_promotion_waits_for_the_held_checksums_of_the_follower(autojump_clock: object) -> None:
    slave = Machine()
    async with serving(Machine(), LARGE) as master, serving(slave, LARGE) as service:
        put(master, "A", 0, b"one")
        follower = Follower(service.store)
        follower.append(0, master.store.log.read(0, master.store.commit()) or memoryview(b""))
        follower.release()
        slave.disk.hold = lambda: 4.0
        await service.drain()
        slave.disk.hold = None
        assert put(service, "A", 0, b"two").queue_offset == 1
        service.store.commit()
        assert checksummed(slave, service) == 2
