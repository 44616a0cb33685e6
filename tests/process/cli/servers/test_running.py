"""The process settings of `serve` and `namesrv`."""

from __future__ import annotations

import gc
import weakref

import pytest
import trio

from simulated.client.lab import running
from trmq.cli.servers.garbage import OLD_AFTER_S, YOUNG_EVERY_S, collect_old, collect_young, keep_survivors, settle_memory


@pytest.mark.slow
async def test_the_collector_looks_at_what_stays_once(autojump_clock: object) -> None:
    """A full collection blocks the event loop for a time that grows with the number of objects."""
    gc.callbacks.append(keep_survivors)
    try:
        tables = [{} for _ in range(100_000)]
        for number, table in enumerate(tables):
            table[number] = [number]
        gc.collect()
        assert len(gc.get_objects()) < 1000, "what the next round looks at"
        for number, table in enumerate(tables):
            table[number] = [number]
        with trio.move_on_after(YOUNG_EVERY_S * 1.5):
            await collect_young()
        assert len(gc.get_objects()) < 1000, "also after old objects were replaced by as many new ones"
    finally:
        gc.callbacks.remove(keep_survivors)


@pytest.mark.slow
async def test_a_slave_frees_the_frozen_cycles_of_past_roles(autojump_clock: object) -> None:
    async with running() as lab:
        broker = lab.brokers["a"]
        first, usual = weakref.ref(broker.role.master), gc.get_threshold()
        try:
            settle_memory()
            lab.nursery.start_soon(collect_old, broker.rounds.began, lambda: broker.is_slave)
            await broker.change_role("SYNC_MASTER")
            await trio.sleep(3 * OLD_AFTER_S)
            assert first() is not None, "a master does not pause its clients"
            await broker.change_role("SLAVE", 1)
            await trio.sleep(OLD_AFTER_S / 2)
            assert first() is not None, "the failover comes first"
            await trio.sleep(OLD_AFTER_S)
            assert first() is None
        finally:
            gc.callbacks.remove(keep_survivors)
            gc.set_threshold(*usual)
            gc.unfreeze()
