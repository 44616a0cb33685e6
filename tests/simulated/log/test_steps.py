"""The store limits its work in one step of the event loop by size, not only by count."""

from __future__ import annotations

import struct
import tracemalloc

import attrs
import pytest
import trio

from simulated.log.step_sizes import WIDE, QueuesPerStep, calls_in_a_step
from simulated.log.store_world import BORN, SMALL, Machine, everything, put, serving
from support.defects import known_defect
from support.patching import costly_items
from trmq.common.record import HEAD_V4, MAGIC_V1, encode_record
from trmq.host import NotInMemory, WouldBlock
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNIT
from trmq.log.check.check_checksums import ChecksumCheck
from trmq.log.commitlog.checksums import checks_until, read_groups
from trmq.log.commitlog.scan import Scan
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.consumequeue.queue_table import QueueIndexSet
from trmq.log.entries import DISPATCHED_AT_ONCE, without
from trmq.log.follower import Follower
from trmq.sim.disk import SimDisk, SimFile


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


async def test_a_cold_pull_names_its_further_records_of_the_segment_for_the_same_load(autojump_clock: object) -> None:
    async with serving(Machine(), attrs.evolve(WIDE, segment_size=1 << 20)) as service:
        store = service.store
        puts = []
        for _ in range(25):
            puts.append(put(service, "T", 0, b"wanted"))
            put(service, "T", 1, bytes(100_000))
            store.commit()
        await service.flush()
        segment = store.log.segments[1]
        own = [one for one in puts if segment.base <= one.phy_offset < segment.end]
        assert puts[0] not in own
        assert puts[-1] not in own
        store.disk.evict(segment.path)
        store.disk.memory_only = True
        with pytest.raises(NotInMemory) as raised:
            store.pull("T", 0, 0, 32, 1 << 20)
        store.disk.memory_only = False
        missing = raised.value
        assert [(missing.offset, missing.size), *missing.ahead] == [(one.phy_offset - segment.base, one.size) for one in own]


async def test_a_query_reads_large_records_one_at_a_time(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        for _ in range(3):
            put(service, "T", 0, bytes(300_000), KEYS="k")
        service.store.commit()
        search = service.store.search("T", "k", 3, 0, 1 << 60)
        assert [(search.step(), len(search.found)) for _ in range(3)] == [(False, 1), (False, 2), (True, 3)]


async def test_retention_looks_at_a_few_segments_at_a_time(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    costly_items(monkeypatch, per_step=32)
    async with serving(Machine()) as service:
        for _ in range(100):
            put(service, "T", 0, bytes(800))
        service.store.commit()
        await service.flush()
        rows = calls_in_a_step(monkeypatch, Store, "time_at")
        assert await service.cleaner.expire(any_hour=True) == 0
        assert 0 < rows.longest < 50


async def test_retention_opens_long_queues_a_few_at_a_time(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    async with serving(machine, WIDE) as service:
        put(service, "T", 0, b"")
        service.store.commit()
        for queue_id in range(10):
            service.store.indexes.get_or_create("long", queue_id).begin_at(49_000)
    async with serving(machine, WIDE) as service:
        rows = calls_in_a_step(monkeypatch, QueueIndex, "read_files")
        await service.cleaner.follow_min()
        assert 0 < rows.longest < 10


async def test_queues_that_begin_in_the_middle_are_written_one_at_a_time(autojump_clock: object) -> None:
    """On a new slave, each queue may have megabytes of dummy units before its first real unit."""
    machine = Machine()
    async with serving(machine, WIDE) as service:
        indexes = service.store.indexes
        for queue_id in range(3):
            indexes.get_or_create("T", queue_id).append(49_000, 0, 100, 0)
        assert {len(machine.disk.names("consumequeue/T")) for _ in indexes.write_back()} >= {1, 2, 3}


@pytest.mark.parametrize("who", ["a request", "a slave"])
async def test_a_long_queue_is_opened_in_steps(who: str, autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    machine, config = Machine(), attrs.evolve(WIDE, queue_units=300_000)
    async with serving(machine, config) as service:
        service.store.indexes.get_or_create("T", 0).begin_at(290_000)
        put(service, "T", 0, b"")
        end = service.store.commit()
    async with serving(machine, config) as service:
        store, rows, read_at = service.store, QueuesPerStep(), SimFile.read_at

        def counted(file: SimFile, offset: int, size: int) -> memoryview:
            rows.row += size
            rows.look()
            return read_at(file, offset, size)

        monkeypatch.setattr(SimFile, "read_at", counted)
        trio.lowlevel.add_instrument(rows)
        if who == "a request":
            assert (await loaded(machine.disk, lambda: store.open_queue("T", 0))).next_offset == 290_001
        else:
            follower = Follower(store)
            for topic, offset in ((b"U", 0), (b"T", 290_001)):
                end = follower.append(end, memoryview(encode_record(topic, 0, offset, end, b"", b"", 0, 0, 1, BORN, 1, BORN)))
            while follower.waiting:
                try:
                    follower.dispatch(1 << 20)
                except WouldBlock as blocked:
                    await blocked.over()
            assert store.indexes.ends() == {("T", 0): (290_000, 290_002), ("U", 0): (0, 1)}
        assert rows.longest < 1 << 20


@pytest.mark.parametrize("close", [True, False])
async def test_the_key_index_is_written_back_in_pieces(close: bool, autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.log.index.index_file.WRITE_PAGES", 2, raising=False)
    machine, config = Machine(), attrs.evolve(WIDE, index_slots=10_000, index_entries=10_000)
    async with serving(machine, config, close=close) as service:
        put(service, "T", 0, b"", KEYS=" ".join(map(str, range(3000))))
        service.store.commit()
        assert service.store.index is not None
        calls = machine.disk.trace = []
        for number, step in enumerate(service.store.index.write_back(), 3000):
            assert sum(call.size for call in calls if call.op == "write" and call.path.startswith("index/")) <= 8192
            await machine.disk.sync_all(step.files, step.folders)
            calls.clear()
            put(service, "T", 0, b"", KEYS=f"{number} " * 10)
            service.store.commit()
    async with serving(machine, config) as service:
        assert service.store.index is not None
        assert all(service.store.index.query("T", str(key), 1, 0, 1 << 60) for key in range(number + 1))


async def test_a_slave_that_is_far_behind_does_not_wait_for_the_disk(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    machine, read_at, seen = Machine(), SimFile.read_at, set()

    def cold_at_first(file: SimFile, offset: int, size: int) -> memoryview:
        if (offset, size) not in seen:
            seen.add((offset, size))
            machine.disk.evict(file.path)
        return read_at(file, offset, size)

    async with serving(machine, WIDE) as service:
        follower, end = Follower(service.store), 0
        for offset, size in enumerate((2000, 1, 100_000, 1, 1)):
            end = follower.append(end, memoryview(encode_record(b"T", 0, offset, end, bytes(size), b"", 0, 0, 1, BORN, 1, BORN)))
        monkeypatch.setattr(SimFile, "read_at", cold_at_first)
        while follower.waiting:
            try:
                follower.dispatch(1000)
            except WouldBlock as blocked:
                await blocked.over()
        monkeypatch.undo()
        assert not machine.disk.struck["cold-read"]
        assert service.store.indexes.ends() == {("T", 0): (0, 5)}
    assert sum(len(checks) for _, _, checks in read_groups(machine.disk, 0)) == 5


async def test_a_deletion_does_not_go_through_all_that_waits_for_dispatch(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(Machine(), WIDE) as service:
        store, seen = service.store, [0]
        monkeypatch.setattr("trmq.log.dispatch_backlog.without", lambda gone, entries: seen.append(len(entries)) or without(gone, entries))
        store.confirm_limit = 0
        for number in range(3 * DISPATCHED_AT_ONCE):
            put(service, "T", number % 2, b"")
        store.commit()
        store.delete_queue("T", 0)
        store.delete_topic("T")
        put(service, "T", 0, b"next life")
        store.confirm_limit = None
        store.commit()
        while store.confirm < store.max_phy:
            await trio.lowlevel.checkpoint()
        assert max(seen) <= DISPATCHED_AT_ONCE
    async with serving(service.host, WIDE) as service:
        assert everything(service) == {("T", 0): [b"next life"]}


async def test_a_pull_reads_more_units_than_it_wants_only_among_expired_ones(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(Machine()) as service:
        store, asked, units = service.store, [], QueueIndex.units
        for _ in range(30):
            put(service, "T", 0, b"", TAGS="t")  # ten in a segment
        store.commit()
        await service.flush()
        store.log.drop_first()
        assert store.pull("T", 0, 0, 4, 1 << 20).next_offset == 14
        monkeypatch.setattr(QueueIndex, "units", lambda queue, offset, count: asked.append(count) or units(queue, offset, count))
        assert store.pull("T", 0, 10, 4, 1 << 20).count == 4
        assert asked == [4]


async def test_a_body_that_looks_like_a_huge_record_is_not_read(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(Machine(), attrs.evolve(WIDE, segment_size=20 << 20, max_message_size=19 << 20), close=False) as service:
        store, read, sizes = service.store, service.store.log.checked.raw, []
        put(service, "T", 0, struct.pack(">II20xq", 17 << 20, MAGIC_V1, HEAD_V4.size))
        large = put(service, "T", 0, bytes(17 << 20))
        store.commit()
        assert store.record(large.phy_offset) is not None
        store.config = attrs.evolve(store.config, max_message_size=4 << 20)
        assert store.record(large.phy_offset, large.size) is not None
        monkeypatch.setattr(store.log.checked, "raw", lambda phy, size: sizes.append(size) or read(phy, size))
        assert store.record(HEAD_V4.size) is None
        assert max(sizes) < 100 << 10


def test_a_long_queue_is_written_back_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, steps, write_at = SimDisk(), [0], SimFile.write_at
    monkeypatch.setattr(SimFile, "write_at", lambda file, at, data: steps.append(steps.pop() + len(data)) or write_at(file, at, data))
    queues = QueueIndexSet(disk, units_per_file=70_000)
    units = b"".join(UNIT.pack(phy, 1, 0) for phy in range(160_000))
    queues.get_or_create("T", 0).extend(0, 0, 160_000, units)
    synced = []
    for step in queues.write_back(155_000):
        steps.append(0)
        synced += step.files
    assert max(steps) <= 1 << 20
    assert len(synced) == 3
    again = QueueIndex(disk, "consumequeue/T/0", 70_000)
    again.recover()
    assert again.units(0, 160_000) == units[: 155_000 * UNIT.size]


@pytest.mark.slow
async def test_the_checksums_of_a_segment_are_not_all_in_memory_at_once(autojump_clock: object) -> None:
    async with serving(Machine(), attrs.evolve(WIDE, segment_size=600_000)) as service:
        log = service.store.log
        for _ in range(6000):
            last = put(service, "T", 0, b"")
            service.store.commit()
        tracemalloc.start()
        try:
            scan = Scan(log, 0, checksum_position=0)
            assert sum(1 for _ in scan) == 6000
            assert scan.group_position == checks_until(log.disk, log.segments[0], last.phy_offset)[0] == 5999 * 20
            ChecksumCheck(log.disk).segment(0)
            assert tracemalloc.get_traced_memory()[1] < 2.5 * log.segment_size
        finally:
            tracemalloc.stop()


async def test_a_topic_on_another_file_system_is_put_aside_too(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    machine.disk.mounts.add("consumequeue")
    async with serving(machine) as service:
        put(service, "T", 0, b"old")
        put(service, "T", 1, b"old")
        service.store.commit()
    async with serving(machine) as service:
        put(service, "unwritten", 0, b"old")
        with monkeypatch.context() as patch:
            patch.setattr(machine.disk, "remove", pytest.fail)
            service.store.delete_topic("T")
            service.store.delete_topic("unwritten")
        put(service, "T", 0, b"new")
        service.store.commit()
    async with serving(machine) as service:
        assert service.store.queues() == [("T", 0)]
        await trio.sleep(1)
        assert machine.disk.names("consumequeue/.removed") == []
        assert everything(service) == {("T", 0): [b"new"]}


async def test_more_keys_than_a_file_takes_may_come_when_one_is_just_full(autojump_clock: object) -> None:
    async with serving(Machine()) as service:
        for count in (SMALL.index_entries - 1, SMALL.index_entries):
            put(service, "T", 0, b"", KEYS=" ".join(map(str, range(count))))
            service.store.commit()
        assert len(service.store.query("T", "0", 9, 0, 1 << 60)[0]) == 2


@known_defect("all queues of a deleted topic are dropped in one step")
async def test_a_deleted_topic_drops_a_few_queues_at_a_time(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    costly_items(monkeypatch, per_step=32)
    async with serving(Machine(), WIDE) as service:
        for queue_id in range(100):
            put(service, "T", queue_id, b"x")
        service.store.commit()
        await service.flush()
        rows = calls_in_a_step(monkeypatch, QueueIndex, "forget")
        service.store.delete_topic("T")
    assert rows.longest < 50
