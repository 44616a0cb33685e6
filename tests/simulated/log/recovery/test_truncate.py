"""A truncated log stays truncated, also after a crash or a disk error."""

from __future__ import annotations

import errno
import random
from collections import Counter
from contextlib import suppress

import pytest

from simulated.log.copying import more, starts
from simulated.log.store_world import SMALL, Machine, everything, put, run_until_dead, serving
from simulated.log.truncating import truncate_store
from trmq.common.record import decode_records
from trmq.errors import DiskFailed, DiskFull
from trmq.log import StoreService
from trmq.log.commitlog.scan import Scan
from trmq.log.truncate import tail_path
from trmq.sim.disk import Call


def ids(service: StoreService) -> set[bytes]:
    return {body for bodies in everything(service).values() for body in bodies}


async def test_a_log_can_be_cut_at_every_record_and_goes_on_there(autojump_clock: object) -> None:
    whole = Machine()
    async with serving(whole, SMALL) as service:
        more(service, 14)
        points = await starts(service)
    for at in points:
        machine = Machine(whole.disk.clone())
        path = await truncate_store(machine, SMALL, at, aside=True)  # type: ignore[arg-type]
        end = points[-1]
        assert path == (tail_path(at, end) if at < end else None)
        if path is not None:
            kept = machine.disk.peek(path)
            assert len(kept) == end - at
            if at // 1024 == end // 1024:
                assert all(message.phy_offset >= at for message in decode_records(kept))
        async with serving(machine, SMALL) as service:
            assert service.report.how == "clean"
            assert service.store.max_phy == at
            before = ids(service)
            more(service, 5, "new")
            assert ids(service) == before | {b"new%d" % n * (1 + n % 9) for n in range(5)}
            await service.flush()
        machine.disk = machine.disk.crash("power", random.Random(at))
        async with serving(machine, SMALL) as service:
            assert ids(service) == before | {b"new%d" % n * (1 + n % 9) for n in range(5)}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power"])
def test_a_crash_in_any_disk_call_of_a_cut_leaves_a_store_that_can_be_cut_again(how: str) -> None:
    async def fill(machine: Machine, into: list[int]) -> None:
        async with serving(machine, SMALL) as service:
            more(service, 14)
            into += await starts(service)

    whole, points = Machine(), []
    assert run_until_dead(whole, lambda: fill(whole, points))
    tried = 0
    for at in points[2::4]:
        for fuse in range(1, 300):
            machine = Machine(whole.disk.clone())
            machine.disk.fuse = fuse

            async def cut(machine: Machine = machine, at: int = at) -> None:
                await truncate_store(machine, SMALL, at, aside=True)  # type: ignore[arg-type]

            if run_until_dead(machine, cut):
                break
            tried += 1
            machine.disk = machine.disk.crash(how, random.Random(f"{how}/{at}/{fuse}"))  # type: ignore[arg-type]
            found: list[int] = []

            async def look(machine: Machine = machine, found: list[int] = found) -> None:
                async with serving(machine, SMALL) as service:
                    found.append(service.store.max_phy)
                    everything(service)

            assert run_until_dead(machine, look)
            assert at <= found[0] <= points[-1], f"fuse {fuse}: what was before {at} must stay"
            assert found[0] in points

            async def again(machine: Machine = machine, at: int = at, found: list[int] = found) -> None:
                await truncate_store(machine, SMALL, at, aside=True)  # type: ignore[arg-type]
                async with serving(machine, SMALL) as service:
                    assert service.store.max_phy == at
                    more(service, 3, "new")
                    found.append(len(ids(service)))
                    await service.flush()

            assert run_until_dead(machine, again)
            machine.disk = machine.disk.crash("power", random.Random(f"last/{fuse}"))

            async def last(machine: Machine = machine, found: list[int] = found, at: int = at) -> None:
                async with serving(machine, SMALL) as service:
                    assert len(ids(service)) == found[1]

            assert run_until_dead(machine, last)
    assert tried > 60


@pytest.mark.slow
@pytest.mark.parametrize("op", ["write", "truncate", "create", "sync", "sync_directory"])
async def test_an_error_in_any_disk_call_of_a_cut_leaves_queues_that_fit_the_log(op: str, autojump_clock: object) -> None:
    """The store may be a master's next, and must neither hide messages nor give out queue offsets twice."""
    whole = Machine()
    async with serving(whole, SMALL) as service:
        more(service, 14)
        points = await starts(service)
    tried = 0
    for at in (points[3], points[9]):
        for number in range(1, 100):
            machine = Machine(whole.disk.clone())
            calls: list[Call] = []

            def strike(call: Call, machine: Machine = machine, calls: list[Call] = calls, number: int = number) -> None:
                if call.op == op:
                    calls.append(call)
                    if len(calls) == number:
                        machine.disk.fail(op, errno.EIO if op.startswith("sync") else errno.ENOSPC, path=call.path)

            machine.disk.on_call = strike
            with suppress(DiskFull, DiskFailed):
                await truncate_store(machine, SMALL, at, aside=True)  # type: ignore[arg-type]
            if len(calls) < number:
                break
            tried += 1
            machine.disk = machine.disk.another_process()
            async with serving(machine, SMALL) as service:
                log, counts = service.store.log, Counter((record.topic, record.queue_id) for record in Scan(service.store.log, 0))
                assert log.max_phy in points
                assert {queue: len(bodies) for queue, bodies in everything(service).items()} == counts, f"{at}, {calls[-1]}"
    assert tried > 3


@pytest.mark.slow
async def test_bad_sectors_in_queues_and_keys_hinder_no_cut(autojump_clock: object) -> None:
    """An old master must follow the new one as long as its log is readable."""
    whole = Machine()
    async with serving(whole, SMALL) as service:
        more(service, 14)
        points = await starts(service)
    at, tried = points[9], 0
    for path in whole.disk.paths():
        if not path.startswith(("consumequeue/", "index/")):
            continue
        for offset in range(0, whole.disk.size_of(path), 60):
            machine = Machine(whole.disk.clone())
            machine.disk.spoil(path, offset, 60)
            await truncate_store(machine, SMALL, at, aside=True)  # type: ignore[arg-type]
            tried += machine.disk.names("index") == []
            async with serving(machine, SMALL) as service:
                counts = Counter((record.topic, record.queue_id) for record in Scan(service.store.log, 0))
                assert service.store.max_phy == at
                assert {queue: len(bodies) for queue, bodies in everything(service).items()} == counts, f"{path} {offset}"
    assert tried > 3


async def test_a_tail_does_not_take_the_place_of_another(autojump_clock: object) -> None:
    """Two manual switchovers. Each time the old master has one extra message of the same size."""
    machine = Machine()
    async with serving(machine, SMALL) as service:
        more(service, 3)
        at = service.store.max_phy
    found = []
    for body in (b"one", b"two", b"two"):
        async with serving(machine, SMALL) as service:
            service.store.last_store_ms = 0
            put(service, "A", 0, body)
            service.store.commit()
        path = await truncate_store(machine, SMALL, at, aside=True)  # type: ignore[arg-type]
        assert path is not None
        found.append((path, [message.body for message in decode_records(machine.disk.peek(path))]))
    first, second = (tail_path(at, at + len(machine.disk.peek(found[0][0])), number) for number in (1, 2))
    assert found == [(first, [b"one"]), (second, [b"two"]), (second, [b"two"])]
