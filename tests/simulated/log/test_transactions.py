"""Transaction records, in every path that builds the indexes: consumers get no half message and no rolled-back message.

A broker keeps half messages in a system topic. These flags appear if a client sets them itself, and in old stores.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from simulated.log.store_world import BORN, Machine, everything, put, serving
from trmq.log import Store, StoreConfig
from trmq.log.batch import Batch
from trmq.log.check.check import check_store
from trmq.log.follower import Follower
from trmq.message import TRANSACTION_COMMIT, TRANSACTION_PREPARED, TRANSACTION_ROLLBACK

WIDE = StoreConfig(segment_size=8192, queue_units=100, index_slots=100, index_entries=1000)
KINDS = {b"plain": 0, b"half": TRANSACTION_PREPARED, b"gone": TRANSACTION_ROLLBACK, b"done": TRANSACTION_COMMIT}


def one_by_one(store: Store) -> None:
    for body, kind in KINDS.items():
        store.append("A", 0, body, b"KEYS\x01%b\x02" % body, 0, kind, 1, BORN, 0, 0, [body.decode()])


def as_batches(store: Store) -> None:
    for body, kind in KINDS.items():
        store.append_prepared(Batch(store.config, "A", 0, kind, 1, BORN, 0).add([(0, body, b"KEYS\x01%b\x02" % body, 0, [body.decode()])]))


def is_right(store: Store) -> None:
    assert [body for body in KINDS if store.query("A", body.decode(), 9, 0, 1 << 60)[0]] == [b"plain", b"half", b"done"]


@pytest.mark.parametrize("fill", [one_by_one, as_batches])
@pytest.mark.parametrize("then", ["nothing", "kill", "the queue is lost", "a copy"])
async def test_no_consumer_sees_half_a_transaction(fill: Callable[[Store], None], then: str, autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, WIDE, close=then == "the queue is lost") as service:
        fill(service.store)
        end = service.store.commit()
        log = bytes(service.store.log.read(0, end) or b"")
        if then == "nothing":
            assert everything(service) == {("A", 0): [b"plain", b"done"]}
            is_right(service.store)
    if then == "the queue is lost":  # noticed when a start has one more record for it, and built again from the log's beginning
        async with serving(machine, WIDE, close=False) as service:
            put(service, "A", 0, b"last")
            service.store.commit()
            await service.flush()
        machine.disk.remove("consumequeue/A/0/00000000000000000000")
    if then == "a copy":
        machine = Machine()
    async with serving(machine, WIDE) as service:
        if then == "a copy":
            follower = Follower(service.store)
            follower.append(0, memoryview(log))
            assert not follower.dispatch(1 << 20)
        assert everything(service) == {("A", 0): [b"plain", b"done", *([b"last"] if then == "the queue is lost" else [])]}
        is_right(service.store)
    report = check_store(machine.disk, index_layout=(100, 1000))
    assert report.ok, report.findings
