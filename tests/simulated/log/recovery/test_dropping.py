"""A store drops its log, and keeps its other files."""

from __future__ import annotations

from itertools import count

import pytest

from simulated.log.store_world import SMALL, Machine, everything, put, run_until_dead, serving
from trmq.log import open_store
from trmq.runtime.durable_file import replace_file

KEPT = ("trmq/vote.json", "trmq/tail-0-1.log", "config/topics.json", "brokerIdentity", "consumequeue/aside-1/files/T/0/0")
BODIES = [b"%d" % number + bytes(100) for number in range(12)]


async def fill(machine: Machine) -> None:
    async with serving(machine) as service:
        for body in BODIES:
            put(service, "T", 0, body, KEYS="k")
            service.store.commit()
    for path in KEPT:
        await replace_file(machine.disk, path, b"kept")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power"])
def test_a_crash_in_any_disk_call_leaves_the_whole_log_or_none(how):
    for fuse in count(1):
        machine = Machine()
        machine.disk.random.seed(fuse)

        async def drop(machine: Machine = machine, fuse: int = fuse) -> None:
            await fill(machine)
            machine.disk.fuse = fuse
            await open_store(machine, SMALL, drop_log=True)

        done = run_until_dead(machine, drop)
        machine.disk = machine.disk.crash(how)

        async def go_on(machine: Machine = machine, done: bool = done) -> None:
            async with serving(machine) as service:
                left = everything(service).get(("T", 0), [])
                assert left == ([] if done or not service.store.max_phy else BODIES)
                assert put(service, "T", 0, b"next").queue_offset == len(left)
                service.store.commit()
                await service.flush()
            machine.disk = machine.disk.crash("power")
            async with serving(machine) as service:
                assert everything(service) == {("T", 0): [*left, b"next"]}
            assert [machine.disk.peek(path) for path in KEPT] == [b"kept"] * len(KEPT)

        assert run_until_dead(machine, go_on)
        if done:
            break
    assert fuse > 15
