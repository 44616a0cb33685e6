"""A sector of a queue file reads as zeros. A read of its units repairs them, and no message is skipped."""

from __future__ import annotations

import attrs
import pytest

from simulated.log.store_world import SMALL, Machine, put, serving
from trmq.broker.base.queue_unit import unit_at
from trmq.common.message_filter import Filter
from trmq.common.record import decode_records
from trmq.log.consumequeue.queue_ledger import LEDGER_PATH
from trmq.message import tags_code

CONFIG = attrs.evolve(SMALL, queue_units=200, index_enabled=False, delete_batch_max=1)


async def damaged() -> Machine:
    """250 messages, ten in a segment. Units 77 to 101 are lost, and the log offset of the next one."""
    machine = Machine()
    async with serving(machine, CONFIG) as service:
        for _ in range(250):
            put(service, "T", 0, b"", TAGS="t")
        service.store.commit()
    machine.disk.rot(f"consumequeue/T/0/{0:020d}", 3 * 512, bytes(512))
    return machine


@pytest.mark.parametrize("expired", [False, True])
@pytest.mark.parametrize("tags", [None, Filter(frozenset({tags_code("t")}))])
async def test_a_pull_does_not_pass_over_them(expired: bool, tags: Filter | None, autojump_clock: object) -> None:
    async with serving(await damaged(), CONFIG) as service:
        if expired:
            await service.cleaner.clean(0, at_once=True)
        assert [service.store.pull("T", 0, offset, 32, 1 << 20, tags).count for offset in (40, 103)] == [32, 32]
        for offset in (76, 80):
            pull = service.store.pull("T", 0, offset, 4, 1 << 20, tags)
            assert [message.queue_offset for part in pull.slices for message in decode_records(part)] == list(range(offset, offset + 4))


async def test_nor_does_delayed_delivery(autojump_clock: object) -> None:
    async with serving(await damaged(), CONFIG) as service:
        unit = unit_at(service.store.open_queue("T", 0).index, 80)
        assert [message.queue_offset for message in decode_records(service.store.record(unit.phy) or b"")] == [80]


async def test_retention_takes_them_for_expired_only_when_later_ones_are(autojump_clock: object) -> None:
    async with serving(await damaged(), CONFIG) as service:
        queue = service.store.open_queue("T", 0).index
        for gone in range(10, 160, 10):
            await service.cleaner.clean(0, at_once=True)
            assert queue.min_offset <= gone
        assert queue.min_offset == 150


@pytest.mark.parametrize("sector", [0, 1])
@pytest.mark.parametrize("in_use", [False, True])
@pytest.mark.parametrize("has_ledger", [False, True])
async def test_after_a_crash_they_are_not_taken_for_the_end(sector: int, in_use: bool, has_ledger: bool, autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, CONFIG, close=False) as service:
        for _ in range(300):
            put(service, "T", 0, b"", TAGS="t")
        service.store.commit()
        await service.flush()
        await service.durability.checkpoint()
        for _ in range(20):
            await service.cleaner.clean(0, at_once=True)
        put(service, "T" if in_use else "U", 0, b"")
        service.store.commit()
    machine.disk.rot(f"consumequeue/T/0/{4000:020d}", sector * 512, bytes(512))
    if not has_ledger:
        machine.disk.remove(LEDGER_PATH)
    for _ in range(2):
        async with serving(machine, CONFIG) as service:
            assert service.store.pull("T", 0, 200, 200, 1 << 20).count == (101 if in_use else 100)


@pytest.mark.parametrize("in_use", [False, True])
@pytest.mark.parametrize("has_ledger", [False, True])
async def test_nor_if_the_units_next_to_them_have_expired(in_use: bool, has_ledger: bool, autojump_clock: object) -> None:
    machine, config = Machine(), attrs.evolve(CONFIG, queue_units=1000, delete_batch_max=60)
    async with serving(machine, config, close=False) as service:
        for _ in range(700):
            put(service, "T", 0, b"", TAGS="t")
        service.store.commit()
        await service.flush()
        await service.durability.checkpoint()
        await service.cleaner.clean(0, at_once=True)
        put(service, "T" if in_use else "U", 0, b"")
        service.store.commit()
    machine.disk.rot(f"consumequeue/T/0/{0:020d}", 512, bytes(512))
    if not has_ledger:
        machine.disk.remove(LEDGER_PATH)
    async with serving(machine, config) as service:
        assert service.store.pull("T", 0, 600, 200, 1 << 20).count == (101 if in_use else 100)
