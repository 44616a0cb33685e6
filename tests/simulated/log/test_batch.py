"""A batch has the same bytes as its single messages, and appending it runs no Python line per message."""

from __future__ import annotations

import sys
from typing import Any

import attrs
import pytest

from simulated.log.store_world import BORN, Machine, serving
from trmq.log import StoreConfig
from trmq.log.batch import Batch
from trmq.message import TRANSACTION_COMMIT, TRANSACTION_PREPARED, TRANSACTION_ROLLBACK

LARGE = StoreConfig(segment_size=1 << 18, queue_units=1000, index_slots=100, index_entries=1000)
PARTS = [(n, b"%d" % n, b"KEYS\x01k\x02" * (n % 2), -n, ["k"] * (n % 2)) for n in range(300)]
V6 = bytes(range(20))


@pytest.mark.parametrize(
    ("topic", "sys_flag", "born", "host"),
    [
        ("A", 1, BORN, BORN),
        ("A" * 128, 0, BORN, BORN),
        ("A", 0, V6, BORN),
        ("A", 0, BORN, V6),
        ("A", 0, V6, V6),
        ("A", 0x30, BORN, BORN),
        *[("A", kind, BORN, BORN) for kind in (TRANSACTION_COMMIT, TRANSACTION_PREPARED, TRANSACTION_ROLLBACK)],
    ],
    ids=range(9),
)
async def test_a_batch_of_any_kind(topic: str, sys_flag: int, born: bytes, host: bytes, autojump_clock: object) -> None:
    lines = 0

    def count(*_: Any) -> Any:
        nonlocal lines
        lines += 1
        return count

    async with serving(Machine(), attrs.evolve(LARGE, store_host=host)) as service:
        store = service.store
        for flag, body, properties, tags, keys in PARTS:
            store.append(topic, 3, body, properties, flag, sys_flag, 7, born, 2, tags, keys)
        one_by_one = b"".join(store.log.parts), list(store.log.checks), store.open_queue(topic, 3).next_offset
        store.rollback()
        batch = Batch(store.config, topic, 3, sys_flag, 7, born, 2).add(PARTS[:100]).add(PARTS[100:])
        before = sys.gettrace()
        sys.settrace(count)
        try:
            store.append_prepared(batch)
        finally:
            sys.settrace(before)
        assert (b"".join(store.log.parts), store.log.checks, store.open_queue(topic, 3).next_offset) == one_by_one
        assert lines < len(PARTS)
        store.commit()
