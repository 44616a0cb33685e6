"""The process settings of `serve` and `namesrv`."""

from __future__ import annotations

import gc

import trio

from trmq.cli.garbage import YOUNG_EVERY_S, collect_young, keep_survivors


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
