"""What the store does in one step of the event loop is bounded by its size, and not by a count alone."""

from __future__ import annotations

import attrs

from log.store_world import SMALL, Machine, put, serving

WIDE = attrs.evolve(SMALL, segment_size=4 << 20, index_entries=1000, queue_units=50_000)


async def test_long_keys_are_indexed_a_few_at_a_time(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        store = service.store
        for number in range(20):
            put(service, "T", 0, b"", KEYS=f"{number:032000}")
        store.commit()
        assert store.index is not None
        assert len(store.index.waiting) > 15
        assert len(store.query("T", f"{19:032000}", 9, 0, 1 << 60)[0]) == 1
        assert store.index.keys_waiting == 0


async def test_a_query_reads_large_records_one_at_a_time(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        for _ in range(3):
            put(service, "T", 0, bytes(300_000), KEYS="k")
        service.store.commit()
        search = service.store.search("T", "k", 3, 0, 1 << 60)
        assert [(search.step(), len(search.found)) for _ in range(3)] == [(False, 1), (False, 2), (True, 3)]
