"""Truncating and rebuilding queues: after any interruption, an incomplete queue never counts as complete."""

from __future__ import annotations

from functools import partial
from itertools import count

import pytest

from simulated.log.store_world import SMALL, Machine, everything, put, run_until_dead, serving
from simulated.log.truncating import truncate_store
from trmq.errors import CorruptRecord
from trmq.log.base.config_file import persist
from trmq.sim.disk import Crash

Sent = dict[tuple[str, int], list[bytes]]


async def fill(machine: Machine, queue_ids: list[int], size: int = 400, *, close: bool = True) -> Sent:
    """A message for each of these queues, ten seconds apart; two fill a segment."""
    async with serving(machine, close=close) as service:
        for number, queue_id in enumerate(queue_ids):
            machine.now_ms += 10_000
            put(service, "T", queue_id, (b"%d" % number).ljust(size))
            service.store.commit()
        await service.flush()
        return everything(service)


async def holds(machine: Machine, sent: Sent) -> None:
    async with serving(machine) as service:
        assert everything(service) == sent


def lose(machine: Machine, *beginnings: str) -> None:
    for path in machine.disk.paths():
        if path.startswith(beginnings):
            machine.disk.remove(path)


@pytest.mark.slow
@pytest.mark.parametrize(("how", "crashed"), [("kill", False), ("kill", True), ("power", False)])
def test_a_start_that_dies_while_it_writes_the_queues_of_apaches_log_loses_none(how: Crash, crashed: bool) -> None:
    left, sent = Machine(), {}

    async def leave() -> None:
        sent.update(await fill(left, [0, 1, 0, 0, 0, 0]))
        lose(left, "trmq/", "consumequeue/")
        if crashed:
            left.disk.open("abort").write_at(0, b"17")
        await left.disk.sync_all([], ["trmq", "trmq/checksums", "consumequeue/T/0", "consumequeue/T/1"])

    run_until_dead(left, leave)
    for fuse in count(1):
        machine = Machine(left.disk.clone())
        machine.disk.fuse = fuse
        if run_until_dead(machine, partial(holds, machine, sent)):
            break
        machine.disk = machine.disk.crash(how)
        assert run_until_dead(machine, partial(holds, machine, sent))
    assert fuse > 20


async def test_apaches_store_may_have_more_queues_than_the_process_may_open_files(autojump_clock: object) -> None:
    machine = Machine()
    sent = await fill(machine, list(range(80)), 1)
    lose(machine, "trmq/", "checkpoint")
    machine.disk.open("abort").write_at(0, b"17")
    machine.disk = machine.disk.crash("kill")
    machine.disk.handles = 64
    await holds(machine, sent)


async def test_a_tail_may_have_more_queues_than_the_process_may_open_files(autojump_clock: object) -> None:
    machine = Machine()
    sent = await fill(machine, [0])
    await fill(machine, list(range(80)), 1)
    machine.disk.handles = 64
    await truncate_store(machine, SMALL, 492, aside=True)  # type: ignore[arg-type]  # a partial Host
    await holds(machine, sent)


@pytest.mark.slow
def test_a_cut_that_is_done_again_at_once_leaves_nothing_of_the_tail_in_a_queue() -> None:
    left, sent = Machine(), {}

    async def leave() -> None:
        sent.update(await fill(left, [0]))
        await fill(left, [0, 1])

    run_until_dead(left, leave)
    for fuse in count(1):
        machine = Machine(left.disk.clone())
        machine.disk.fuse = fuse
        cut = partial(truncate_store, machine, SMALL, 492, aside=False)  # type: ignore[arg-type]  # likewise
        if run_until_dead(machine, cut):
            break
        machine.disk = machine.disk.crash("kill")
        assert run_until_dead(machine, cut)
        assert run_until_dead(machine, partial(holds, machine, sent))
    assert fuse > 20


async def test_a_queue_is_not_built_again_up_to_a_damaged_record_only(autojump_clock: object) -> None:
    machine = Machine()
    await fill(machine, [0, 1, 0, 0])
    sent = await fill(machine, [0], close=False)
    lose(machine, "consumequeue/T/0/")
    magic = f"commitlog/{0:020d}", 492 + 4  # of the other queue's message
    machine.disk.flip(*magic)
    with pytest.raises(CorruptRecord, match="log offset 492"):
        async with serving(machine) as service:
            assert service.store.pull("T", 0, 0, 32, 4096).count == 4
    machine.disk.flip(*magic)
    await holds(machine, sent)


def test_a_damaged_queue_of_a_topic_that_was_made_again_is_not_forgotten_by_a_start_that_dies() -> None:
    left, sent = Machine(), {}

    async def leave() -> None:
        await fill(left, [0] * 21, 1)
        sent.update(await fill(left, [1], close=False))
        await persist(left.disk, "trmq/deleted-topics.json", b'{"deletedTopics": {"T": 0}}')
        lose(left, f"consumequeue/T/0/{200:020d}")

    run_until_dead(left, leave)
    for fuse in range(1, 25):
        machine = Machine(left.disk.clone())
        machine.disk.fuse = fuse
        assert not run_until_dead(machine, partial(holds, machine, sent))
        machine.disk = machine.disk.crash("kill")
        assert run_until_dead(machine, partial(holds, machine, sent))
