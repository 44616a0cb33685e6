"""A start scans a long log in slices and writes the indexes in between. A cancellation or kill at any point does no harm."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import trio
from trio.testing import MockClock

from simulated.log.store_world import SMALL, Machine, everything, put, run_until_dead, serving
from trmq.log import open_store
from trmq.log.consumequeue.queue_table import QueueIndexSet
from trmq.log.durability import slices
from trmq.sim.disk import SimDisk

QUEUES = [("A", 0), ("A", 1), ("B", 0)]
QUEUE_FOLDERS = ("consumequeue/A/0", "consumequeue/A/1", "consumequeue/A", "consumequeue/B/0", "consumequeue/B")


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "SLICE_RECORDS", 3)
    monkeypatch.setattr(slices, "GATHER_RECORDS", 12)
    monkeypatch.setattr(slices, "GATHER_RECORDS_MAX", 12)


async def fill(machine: Machine) -> dict[tuple[str, int], list[bytes]]:
    """A store that was stopped cleanly and then lost some of its indexes."""
    async with serving(machine) as service:
        for number in range(45):
            put(service, *QUEUES[number % 3], b"m%d" % number * 5, KEYS=f"k{number}")
        service.store.commit()
        await service.flush()
        return everything(service)


def lose(machine: Machine, *folders: str) -> None:
    for path in machine.disk.paths():
        if path.startswith(folders):
            machine.disk.remove(path)
    for folder in QUEUE_FOLDERS:
        if folder.startswith(folders):
            machine.disk.remove(folder)


async def whole(machine: Machine, sent: dict[tuple[str, int], list[bytes]]) -> None:
    async with serving(machine) as service:
        assert everything(service) == sent
        assert not service.store.indexes.repair.report.found, "recovery has left no queue for the repair"
        for number in range(45):
            assert len(service.store.query(QUEUES[number % 3][0], f"k{number}", 9, 0, 1 << 60)[0]) == 1, f"k{number}"


@pytest.mark.parametrize(
    "lost",
    [
        ("consumequeue/",),
        ("index/",),
        ("consumequeue/A/", "consumequeue/A"),
        ("consumequeue/", "index/"),
        ("consumequeue/", "trmq/queue-ledger"),
    ],
)
async def test_a_start_can_be_given_up_anywhere(lost: tuple[str, ...], autojump_clock: MockClock) -> None:
    machine = Machine()
    sent = await fill(machine)
    lose(machine, *lost)
    given_up = 0
    for patience in range(1, 60, 4):
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:

                async def end(scope: trio.CancelScope = scope, patience: int = patience) -> None:
                    for _ in range(patience):
                        await trio.lowlevel.checkpoint()
                    scope.cancel()

                nursery.start_soon(end)
                service = await open_store(machine, SMALL)  # type: ignore[arg-type]  # a partial Host
                nursery.cancel_scope.cancel()
        if not scope.cancelled_caught:
            await service.close()
            break
        given_up += 1
    assert given_up > 2
    await whole(machine, sent)


@pytest.mark.slow
@pytest.mark.parametrize("gathered", [12, 1000])
@pytest.mark.parametrize("how", ["kill", "power"])
@pytest.mark.parametrize("lost", [("consumequeue/",), ("index/",), ("consumequeue/A/", "consumequeue/A")])
def test_a_crash_in_any_disk_call_of_a_rebuild_leaves_one_that_can_be_done_again(
    lost: tuple[str, ...], how: str, gathered: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds if the indexes are written during the scan, and if they are written at its end."""
    monkeypatch.setattr(slices, "GATHER_RECORDS", gathered)
    fuse = 0
    while True:
        fuse += 3
        machine = Machine(SimDisk(seed=fuse))
        sent: dict[tuple[str, int], list[bytes]] = {}

        async def begin(machine: Machine = machine, sent: dict[tuple[str, int], list[bytes]] = sent) -> None:
            sent.update(await fill(machine))
            lose(machine, *lost)
            for folder in (*QUEUE_FOLDERS, "consumequeue", "index"):
                await machine.disk.sync_directory(folder)

        async def again(machine: Machine = machine) -> None:
            async with serving(machine, close=False):
                pass

        async def check(machine: Machine = machine, sent: dict[tuple[str, int], list[bytes]] = sent) -> None:
            await whole(machine, sent)

        assert run_until_dead(machine, begin)
        machine.disk.fuse = fuse
        finished = run_until_dead(machine, again)
        machine.disk = machine.disk.crash(how)  # type: ignore[arg-type]
        try:
            assert run_until_dead(machine, check)
        except BaseException as error:
            error.add_note(f"fuse {fuse}, {how}")
            raise
        if finished:
            break
    assert fuse > 30


async def test_little_is_gathered_and_others_have_their_turn(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    await fill(machine)
    lose(machine, "consumequeue/", "index/")
    most = turns = 0
    write_back = slices.Slices._write_back

    def noted(self: slices.Slices) -> Iterator[slices.Step]:
        nonlocal most
        most = max(most, sum(len(queue._tail) for queue in self.indexes))
        yield from write_back(self)

    monkeypatch.setattr(slices.Slices, "_write_back", noted)
    async with trio.open_nursery() as nursery:

        async def count() -> None:
            nonlocal turns
            while True:
                turns += 1
                await trio.lowlevel.checkpoint()

        nursery.start_soon(count)
        service = await open_store(machine, SMALL)  # type: ignore[arg-type]  # the same
        nursery.cancel_scope.cancel()
    await service.close()
    assert turns > 15
    assert 0 < most < 20 * 45 / 2


async def test_a_start_after_a_kill_writes_no_queue_and_holds_none_open(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The start time does not grow with the number of files, because the queues are rebuilt in memory."""
    machine = Machine()
    async with serving(machine, close=False) as service:
        for number in range(9):
            put(service, *QUEUES[number % 3], b"m%d" % number)
        service.store.commit()
        await service.flush()
        sent = everything(service)
        for step in service.store.indexes.write_back():  # and then the marks would have been saved
            await machine.disk.sync_all(step.files, step.folders)

    def never(*_: object, **options: object) -> Iterator[slices.Step]:
        raise AssertionError("queues are written before the store can be used")

    for _ in range(2):
        with monkeypatch.context() as patch:
            patch.setattr(QueueIndexSet, "write_back", never)
            service = await open_store(machine, SMALL)  # type: ignore[arg-type]  # the same
        assert everything(service) == sent
        assert any(queue.dirty for queue in service.store.indexes)
        assert not service.store.indexes.files._pinned
        machine.disk = machine.disk.crash("kill")
    async with serving(machine) as service:
        put(service, "A", 0, b"next")
        service.store.commit()
    async with serving(machine) as service:
        assert everything(service) == sent | {("A", 0): [*sent["A", 0], b"next"]}


async def test_a_start_after_a_kill_looks_once_at_each_queue(autojump_clock: MockClock) -> None:
    """There may be 100,000 queues. Units below the durable marks stay, and later units are ignored."""
    machine = Machine()
    async with serving(machine, close=False) as service:
        for number in range(21):
            put(service, *QUEUES[number % 3], b"m%d" % number)
            service.store.commit()
            if number == 11:
                await service.flush()
                await service.durability.checkpoint()
        await service.flush()
        sent = everything(service)
        for step in service.store.indexes.write_back():  # and then the marks would have been saved
            await machine.disk.sync_all(step.files, step.folders)
    machine.disk.trace = trace = []
    service = await open_store(machine, SMALL)  # type: ignore[arg-type]  # the same
    machine.disk.trace = None
    looked = [call.path for call in trace if call.path.startswith("consumequeue/") and call.path.count("/") == 3]
    assert sorted(looked) == [f"consumequeue/{topic}/{queue_id}/{0:020d}" for topic, queue_id in QUEUES]
    assert everything(service) == sent
    machine.disk = machine.disk.crash("kill")
    async with serving(machine) as service:
        for number in range(24):  # into the next file of each
            put(service, *QUEUES[number % 3], b"n%d" % number)
        service.store.commit()
        sent = everything(service)
    async with serving(machine) as service:
        assert everything(service) == sent
