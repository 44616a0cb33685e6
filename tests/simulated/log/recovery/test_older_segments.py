"""Copied older segments get in front of a log, whenever the broker crashes."""

from __future__ import annotations

from itertools import count

import pytest

from simulated.log.store_world import SMALL, Machine, everything, put, run_until_dead, serving
from trmq.log import open_store
from trmq.log.commitlog.segment import segment_name
from trmq.log.mending.older_segments import OlderSegments

BODIES = [b"%d" % number + bytes(200) for number in range(12)]


async def fill(machine: Machine) -> None:
    """The log begins with its last segment, and copies of the others wait."""
    async with serving(machine) as service:
        for body in BODIES:
            put(service, "T", 0, body, KEYS="k")
            service.store.commit()
        await service.flush()
        await service.durability.checkpoint()
        whole = b"".join(machine.disk.peek(f"commitlog/{segment_name(segment.base)}") for segment in service.store.log.segments)
        assert await service.cleaner.clean(0, at_once=True) > 1
        start = service.store.min_phy

    async def fetch(offset: int, size: int) -> bytes:
        return whole[offset : offset + size]

    older = OlderSegments(machine.disk, "commitlog", SMALL.segment_size)
    for base in older.missing(0, start):
        assert await older.copy(base, fetch)
    await older.note_complete()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power"])
def test_a_crash_in_any_disk_call_leaves_the_whole_log_to_the_next_start(how):
    for fuse in count(1):
        machine = Machine()
        machine.disk.random.seed(fuse)

        async def adopt(machine: Machine = machine, fuse: int = fuse) -> None:
            await fill(machine)
            machine.disk.fuse = fuse
            await open_store(machine, SMALL)

        done = run_until_dead(machine, adopt)
        machine.disk = machine.disk.crash(how)

        async def go_on(machine: Machine = machine) -> None:
            async with serving(machine) as service:
                assert everything(service) == {("T", 0): BODIES}
                assert len(service.store.query("T", "k", 99, 0, 1 << 60)[0]) == len(BODIES)
            assert not machine.disk.names("commitlog/older")

        assert run_until_dead(machine, go_on)
        if done:
            break
    assert fuse > 15
