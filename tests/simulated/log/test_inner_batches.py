"""The queue of a batch topic has a unit for each message, after any stop, truncation or expiry."""

from __future__ import annotations

import random
import struct

import pytest
from trio.testing import MockClock

from simulated.log.store_world import BORN, SMALL, WIDE, Machine, put, serving
from trmq.common.inner_batch import FLAGS
from trmq.common.record import decode_records
from trmq.log import StoreService
from trmq.log.base.damage import Damaged
from trmq.log.base.dispatch import INNER_TAGS
from trmq.log.base.index_files import UNIT
from trmq.log.base.results import Put
from trmq.log.check.check import check_store
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.message import encode_properties
from trmq.wire.batch import encode_batch


def put_batch(service: StoreService, bodies: list[bytes], sys_flag: int = FLAGS, body: bytes = b"") -> Put:
    base = service.store.open_queue("B", 0).next_offset
    properties = encode_properties({"INNER_NUM": str(len(bodies)), "INNER_BASE": str(base)})
    body = body or encode_batch([(0, one, b"") for one in bodies])
    done = service.store.append("B", 0, body, properties, 0, sys_flag, 1, BORN, 0, 0, ())
    service.store.commit()
    return done


def messages(service: StoreService, at_once: int = 7) -> dict[int, bytes]:
    found, queue = {}, service.store.queue("B", 0)
    at = 0 if queue is None else queue.min_offset
    while queue is not None and at < queue.max_offset:
        pull = service.store.pull("B", 0, at, at_once, 1 << 20)
        assert pull.count <= at_once
        assert pull.next_offset > at
        found |= {record.queue_offset: record.body for record in decode_records(b"".join(pull.slices))}
        at = pull.next_offset
    return found


async def test_each_message_keeps_its_offset_through_stops_truncation_and_expiry(autojump_clock: MockClock, seed: int) -> None:
    """A queue file has 10 units here, so a batch may span three files."""
    rng, machine = random.Random(seed), Machine()
    records: list[tuple[Put, list[bytes]]] = []

    def check(service: StoreService) -> None:
        kept = [(one, bodies) for one, bodies in records if one.phy_offset >= service.store.min_phy]
        assert messages(service) == {at: body for one, bodies in kept for at, body in enumerate(bodies, one.queue_offset)}

    for turn in range(12):
        stop = rng.choice(["clean", "kill", "power"])
        async with serving(machine, close=stop == "clean") as service:
            check(service)
            for number in range(8):
                bodies = [b"%d.%d.%d" % (turn, number, at) for at in range(rng.choice([1, 2, 9, 23]))]
                one = put_batch(service, bodies) if len(bodies) > 1 else put(service, "B", 0, bodies[0])
                service.store.commit()
                assert one.queue_offset == sum(len(earlier) for _, earlier in records)
                records.append((one, bodies))
                if rng.random() < 0.2:
                    await service.flush()
                    await service.durability.checkpoint(write_back=True)
            await service.flush()
            if rng.random() < 0.4:
                del records[-rng.randint(1, 5) :]
                await service.truncate(records[-1][0].phy_offset + records[-1][0].size)
            elif rng.random() < 0.3:
                await service.cleaner.clean(machine.now_ms, at_once=True)
            check(service)
        if stop == "power":
            machine.disk = machine.disk.crash("power", rng)
        assert check_store(machine.disk, index_layout=(SMALL.index_slots, SMALL.index_entries)).ok


async def test_the_batch_queues_of_an_apache_store_are_built_from_the_log(autojump_clock: MockClock) -> None:
    machine = Machine()
    async with serving(machine) as service:
        put_batch(service, [b"a", b"b", b"c"])
        for _ in range(30):
            put(service, "other", 0, b"x" * 100)
        service.store.commit()
    disk = machine.disk
    disk.remove("consumequeue/B/0/" + "0" * 20)
    for path in ("consumequeue/B/0", "consumequeue/B", *(f"trmq/{name}" for name in disk.names("trmq") if name.startswith("checkpoint"))):
        disk.remove(path)
    for topic, base, count in ("B", 0, 3), ("Expired", 40, 2):
        disk.open(f"batchconsumequeue/{topic}/0/{0:020}").write_at(0, struct.pack(">qi16xqh8x", 0, 100, base, count) + bytes(46 * 9))
    for _ in range(2):
        async with serving(machine) as service:
            assert messages(service) == {0: b"a", 1: b"b", 2: b"c"}
            assert service.store.open_queue("Expired", 0).next_offset == 42


@pytest.mark.parametrize("sys_flag", [0x80, FLAGS])
async def test_a_body_that_is_no_batch_is_one_message(autojump_clock: MockClock, sys_flag: int) -> None:
    async with serving(Machine()) as service:
        put_batch(service, [b""] * 3, sys_flag, b"packed by its producer")
        put_batch(service, [b"a", b"b"])
        assert messages(service) == {0: b"packed by its producer", 3: b"a", 4: b"b"}


async def test_a_damaged_batch_is_not_unpacked(autojump_clock: MockClock) -> None:
    machine = Machine()
    async with serving(machine) as service:
        put_batch(service, [b"a", b"b"])
        damaged = put_batch(service, [b"c", b"d"])
    machine.disk.open(f"commitlog/{0:020}").write_at(damaged.phy_offset + 108, b"?")  # the first message's body
    async with serving(machine) as service:
        assert service.store.pull("B", 0, 0, 32, 1 << 20).next_offset == 2
        with pytest.raises(Damaged, match=f"log offset {damaged.phy_offset}"):
            service.store.pull("B", 0, 2, 32, 1 << 20)


def test_a_batch_may_begin_a_queue_anywhere_and_be_dispatched_twice() -> None:
    """A new slave begins in the middle of a queue, and a topic that is created again begins at 0."""
    queue = QueueIndex(Machine().disk, "consumequeue/B/0", 10)
    for offset, phy in (47, 1000), (47, 1000), (0, 2000):
        units = UNIT.pack(phy, 500, INNER_TAGS) * 5
        queue.extend(offset, phy, phy + 500, units)
        assert (queue.min_offset, queue.max_offset, queue.units(offset, 9)) == (offset, offset + 5, units)


async def test_zeros_amid_the_units_of_the_last_batch_are_not_the_end_of_the_queue(autojump_clock: MockClock) -> None:
    machine = Machine()
    async with serving(machine, WIDE, close=False) as service:
        put_batch(service, [b"a"] * 60)
        await service.flush()
        await service.durability.checkpoint(write_back=True)
    machine.disk.open(f"consumequeue/B/0/{0:020}").write_at(512, bytes(512))
    async with serving(machine, WIDE, close=False) as service:
        assert service.store.open_queue("B", 0).next_offset == 60


async def test_the_old_end_in_a_batch_queue_of_apache_does_not_lower_an_expired_queue(autojump_clock: MockClock) -> None:
    """Apache's folder stays after a takeover. It is read again if trmq's checkpoint is lost."""
    machine = Machine()
    machine.disk.open(f"batchconsumequeue/B/0/{0:020}").write_at(0, struct.pack(">qi16xqh8x", 0, 100, 0, 2))
    async with serving(machine) as service:
        put_batch(service, [b"a"] * 5)
        for _ in range(30):
            put(service, "other", 0, b"x" * 100)
        service.store.commit()
        await service.flush()
        await service.durability.checkpoint(write_back=True)
        machine.now_ms += 1 << 30
        await service.cleaner.clean(machine.now_ms, at_once=True)
        assert service.store.min_phy
    for name in machine.disk.names("trmq"):
        if name.startswith("checkpoint"):
            machine.disk.remove(f"trmq/{name}")
    async with serving(machine) as service:
        assert service.store.open_queue("B", 0).next_offset == 5
