"""The queues of a deleted topic are removed in steps, while messages of the recreated topic may arrive."""

from __future__ import annotations

import pytest
import trio

from simulated.log.step_sizes import WIDE, calls_in_a_step
from simulated.log.store_world import Machine, everything, put, serving
from support.patching import costly_items
from trmq.broker.tables.deletion import remove_deleted_queues
from trmq.log.consumequeue.queue_index import QueueIndex


@pytest.mark.parametrize("work", ["recover", "remove_all"])
async def test_a_few_are_opened_or_removed_at_a_time(work: str, autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    async with serving(machine, WIDE) as service:
        for queue_id in range(100):
            put(service, "T", queue_id, b"")
        end = service.store.commit()
        put(service, "T", 100, b"next life")
        service.store.commit()
    async with serving(machine, WIDE) as service:
        rows = calls_in_a_step(monkeypatch, QueueIndex, work)
        costly_items(monkeypatch, 16)
        await remove_deleted_queues(service.store, {"T": end})
        assert service.store.queues() == [("T", 100)]
        assert rows.longest < 50


@pytest.mark.parametrize("queue_id", [0, 100])
async def test_what_arrives_meanwhile_stays(queue_id: int, autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        for number in range(100):
            put(service, "T", number, b"")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(remove_deleted_queues, service.store, {"T": service.store.commit()})
            for _ in range(4):
                await trio.lowlevel.checkpoint()
            put(service, "T", queue_id, b"next life")
            service.store.commit()
        assert everything(service) == {("T", queue_id): [b"next life"]}
