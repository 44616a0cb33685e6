"""Retention removes old segments, keeps those that are in use, and makes room on a full disk."""

from __future__ import annotations

import random
from contextlib import suppress
from types import SimpleNamespace

import attrs
import pytest
import trio

from simulated.log.store_world import SMALL, WIDE, Machine, everything, put, serving
from trmq.log import StoreService
from trmq.sim.disk import Dead


async def test_old_segments_go_and_queues_follow(autojump_clock: object) -> None:
    machine = Machine(now_ms=1_000_000_000_000)
    config = attrs.evolve(SMALL, reserve_ms=3_600_000, delete_when=tuple(range(24)))
    async with serving(machine, config) as service:
        for number in range(30):
            machine.now_ms += 600_000
            put(service, "A", number % 2, b"m%d" % number * 30)
            service.store.commit()
        put(service, "Old", 0, b"x")
        service.store.commit()
        segments = len(service.store.log.segments)
        assert await service.cleaner.clean(machine.now_ms) == 0  # nothing is durable yet
        await service.flush()
        while await service.cleaner.clean(machine.now_ms):
            pass
        assert 1 < len(service.store.log.segments) < segments
        low = service.store.pull("A", 0, 0, 9, 9999)
        assert low.next_offset == low.min_offset > 0
        first = service.store.pull("A", 0, low.min_offset, 1, 9999)
        assert first.last_phy >= service.store.min_phy
        held = everything(service)
        machine.now_ms += 10 * 3_600_000
        while await service.cleaner.clean(machine.now_ms):
            pass
        assert len(service.store.log.segments) == 1  # never the last
    assert held
    async with serving(machine, config) as service:
        queue = service.store.queue("A", 0)
        assert queue is not None
        assert queue.max_offset == 15  # numbering goes on
        assert put(service, "A", 0, b"new").queue_offset == 15


@pytest.mark.slow
@pytest.mark.parametrize("calls", range(1, 12))
async def test_a_power_cut_while_several_segments_go_stops_no_start(calls: int, autojump_clock: object) -> None:
    machine = Machine()
    with suppress(Dead, BaseExceptionGroup):
        async with serving(machine, close=False) as service:
            for _ in range(30):
                put(service, "A", 0, b"x" * 100)
            service.store.commit()
            await service.flush()
            await service.durability.checkpoint()
            machine.disk.fuse = calls
            await service.cleaner.clean(machine.now_ms, at_once=True)
    for seed in range(5):
        cut = Machine(machine.disk.clone().crash("power", random.Random(seed)))
        async with serving(cut) as service:
            [found] = everything(service).values()
            assert found


async def test_a_full_disk_refuses_puts_and_lets_them_in_again(autojump_clock: object) -> None:
    machine = Machine()
    used = 0.95
    machine.disk.usage = lambda folder: used  # type: ignore[method-assign]
    async with serving(machine, WIDE) as service:
        await trio.sleep(1)
        assert not service.store.writable
        with pytest.raises(Exception, match="95% full"):
            put(service, "A", 0, b"x")
        used = 0.5
        await trio.sleep(11)
        put(service, "A", 0, b"x")
        service.store.commit()
        assert everything(service) == {("A", 0): [b"x"]}


async def fill(service: StoreService) -> None:
    """Several segments, all durable."""
    for number in range(60):
        put(service, "A", 0, b"m%d" % number * 20)
    service.store.commit()
    await service.flush()


async def test_retention_leaves_what_a_slave_is_about_to_copy_unless_the_disk_is_full(autojump_clock: object) -> None:
    machine, used = Machine(), 0.5
    machine.disk.usage = lambda folder: used  # type: ignore[method-assign]
    async with serving(machine, attrs.evolve(SMALL, reserve_ms=0)) as service:
        await fill(service)
        service.cleaner.policy.needs.append(lambda: 2500)
        assert await service.cleaner.clean(machine.now_ms, due=True) == 2
        assert await service.cleaner.clean(machine.now_ms, due=True) == 0
        used = 0.86
        assert await service.cleaner.clean(machine.now_ms, due=True) > 0


async def test_a_full_disk_takes_no_more_unexpired_segments_than_make_room(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine) as service:
        await fill(service)
        before = len(service.store.log.segments)
        machine.disk.usage = lambda folder: 0.85 + (len(machine.disk.names("commitlog")) - before + 3) / 1000  # type: ignore[method-assign]
        assert await service.cleaner.clean(machine.now_ms) == 3
        assert await service.cleaner.clean(machine.now_ms) == 0


async def test_retention_stops_before_what_somebody_begins_to_need(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine) as service:
        await fill(service)
        machine.now_ms += 100 * 3_600_000
        third = service.store.log.segments[2].base
        just_connected = SimpleNamespace(needed_from=lambda: service.store.max_phy, needed_by_new_slaves=lambda: third)
        with service.cleaner.policy.keeping_for(just_connected):
            assert await service.cleaner.clean(machine.now_ms, due=True) == 2
        assert await service.cleaner.clean(machine.now_ms, due=True) > 0


async def test_puts_are_taken_as_soon_as_there_is_room_again(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """Retention then visits each queue, which takes minutes with many queues on a slow disk."""
    machine, seen = Machine(), list[str | None]()
    async with serving(machine) as service:
        await fill(service)
        before = len(service.store.log.segments)
        machine.disk.usage = lambda folder: 0.95 if len(machine.disk.names("commitlog")) == before else 0.5  # type: ignore[method-assign]

        async def follow_min() -> None:
            seen.append(service.store.refuse_writes)

        monkeypatch.setattr(service.cleaner, "follow_min", follow_min)
        assert await service.cleaner.clean(machine.now_ms) == 1
        assert seen == [None]
