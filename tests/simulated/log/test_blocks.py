"""Records of several queues are interleaved in the log. The store reads them correctly and with few calls."""

from __future__ import annotations

import pytest

from simulated.log.store_world import Machine, everything, put, serving
from trmq.common.record import decode_records
from trmq.errors import CorruptRecord, Unreadable
from trmq.log import StoreConfig
from trmq.log.commitlog.blocks import BLOCK_BYTES
from trmq.log.commitlog.checksums import KeptChecksums
from trmq.log.commitlog.commit_log import CommitLog

WIDE = StoreConfig(segment_size=5 * BLOCK_BYTES + 100, queue_units=1000, index_slots=100, index_entries=10_000)
QUEUES, MESSAGES = 8, 400


def body(number: int) -> bytes:
    return b"%d " % number * (1 + number * 7 % 300)


async def test_queues_that_lie_in_turn_are_read_with_few_calls(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(Machine(), WIDE) as service:
        for number in range(MESSAGES):
            put(service, "A", number % QUEUES, body(number))
            service.store.commit()
        sizes, read = [], CommitLog.read

        def counted(log: CommitLog, phy: int, size: int) -> memoryview | None:
            sizes.append(size)
            return read(log, phy, size)

        monkeypatch.setattr(CommitLog, "read", counted)
        found = []
        for start in range(0, MESSAGES // QUEUES, 32):
            for queue_id in range(QUEUES):
                pull = service.store.pull("A", queue_id, start, 32, 1 << 20)
                found.append(pull.count)
        assert sum(found) == MESSAGES
        assert len(sizes) < MESSAGES / 3
        monkeypatch.undo()
        assert everything(service) == {("A", one): [body(number) for number in range(one, MESSAGES, QUEUES)] for one in range(QUEUES)}


async def test_what_was_read_before_the_log_was_cut_is_not_shown_after_it(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE, close=False) as service:
        places = []
        for number in range(MESSAGES):
            places.append(put(service, "A", number % QUEUES, body(number)))
            service.store.commit()
        log = service.store.log
        starts, sizes = [place.phy_offset for place in places[:200:8]], [place.size for place in places[:200:8]]
        before = b"".join(log.blocks.records(starts, sizes, sum(sizes), log.max_phy))
        log.truncate(0, KeptChecksums(0, 0, []))
        for number in range(MESSAGES):
            put(service, "A", number % QUEUES, b"x" * len(body(number)))
        log.commit()
        after = b"".join(log.blocks.records(starts, sizes, sum(sizes), log.max_phy))
        assert len(after) == len(before)
        assert {set(message.body).pop() for message in decode_records(after)} == set(b"x")


async def test_a_page_that_cannot_be_read_costs_only_what_is_in_it(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, WIDE) as service:
        places = []
        for number in range(MESSAGES):
            places.append(put(service, "A", number % QUEUES, body(number)))
            service.store.commit()
        bad = places[80]
        machine.disk.spoil("commitlog/00000000000000000000", bad.phy_offset, bad.size)
        with pytest.raises(Unreadable):
            service.store.pull("A", 0, 0, 32, 1 << 20)
        assert service.store.pull("A", 0, 0, 10, 1 << 20).count == 10
        for start, count in (8, 5), (5, 12), (0, 32):  # near each other, or out of blocks
            assert service.store.pull("A", 1, start, count, 1 << 20).count == count


async def test_each_batch_of_a_queue_is_read_with_one_call(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(Machine(), WIDE) as service:
        places = [put(service, "A", 0, body(number)) for number in range(5)]
        put(service, "A", 1, bytes(3 * BLOCK_BYTES))
        places += [put(service, "A", 0, body(number)) for number in range(5)]
        service.store.commit()
        log, starts, sizes = service.store.log, [place.phy_offset for place in places], [place.size for place in places]
        single = [log.read(start, size) or b"" for start, size in zip(starts, sizes, strict=True)]
        reads = []
        monkeypatch.setattr(log.blocks, "_read", lambda start, size: reads.append(size) or log.read(start, size))
        assert log.blocks.records(starts, sizes, sum(sizes), log.max_phy) == [b"".join(single)]
        assert reads == [sum(sizes[:5]), sum(sizes[5:])]
        assert log.blocks.records(starts, sizes, sum(sizes), log.max_phy, merged=False) == single
        with pytest.raises(CorruptRecord):
            log.blocks.records([starts[0], log.max_phy, starts[2]], sizes[:3], sum(sizes[:3]), log.max_phy, merged=False)
