"""A pull with a filter that reads the records, as a filter on properties must."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import pytest

from simulated.log.store_world import Machine, put, serving
from trmq.common.message_filter import FILTER_COST_MAX, Filter
from trmq.common.record import decode_record, decode_records
from trmq.errors import Unreadable
from trmq.log import PullStatus, StoreConfig
from trmq.message import tags_code

CONFIG = StoreConfig(segment_size=8192, queue_units=100, index_slots=100, index_entries=1000)


async def test_records_are_read_after_their_tags_matched_and_only_as_many_as_their_cost_allows(autojump_clock: object) -> None:
    seen: list[int] = []

    def large(records: Sequence[memoryview]) -> list[bool]:
        numbers = [int(decode_record(record).body) for record in records]
        seen.extend(numbers)
        return [number > 5 for number in numbers]

    async with serving(Machine(), CONFIG) as service:
        for number in range(10):
            put(service, "A", 0, b"%d" % number, TAGS="odd" if number % 2 else "even")
        service.store.commit()
        wanted = Filter(frozenset({tags_code("odd")}), large)
        none = service.store.pull("A", 0, 0, 32, 1 << 20, Filter(wanted.codes, large, FILTER_COST_MAX // 2))
        assert (none.status, none.next_offset, seen) == (PullStatus.NO_MATCHED_MESSAGE, 4, [1, 3])
        some = service.store.pull("A", 0, 4, 32, 1 << 20, wanted)
        assert [message.body for part in some.slices for message in decode_records(part)] == [b"7", b"9"]
        assert (some.count, some.size, some.next_offset) == (2, sum(map(len, some.slices)), 10)
        assert service.store.pull("A", 0, 0, 32, 1 << 20, Filter(accepts=large)).count == 4


def each(step: int) -> Filter:
    return Filter(accepts=lambda records: [decode_record(record).queue_offset % step == 0 for record in records])


async def test_no_limit_makes_a_pull_skip_a_record(autojump_clock: object) -> None:
    async with serving(Machine(), CONFIG) as service:
        for number in range(150):
            put(service, "A", 0, bytes(number * 37 % 500))
        service.store.commit()
        for step, most, size in product((1, 2, 7, 70), (1, 5, 32), (1, 1500, 1 << 20)):
            offset, found, wanted = 0, [], each(step)
            while offset < 150:
                pull = service.store.pull("A", 0, offset, most, size, wanted)
                assert pull.count <= most
                assert pull.size == sum(map(len, pull.slices))
                assert pull.size <= size or pull.count == 1
                found += [decode_record(record).queue_offset for record in pull.slices]
                offset = pull.next_offset
            assert found == list(range(0, 150, step))


async def test_a_pull_ends_before_a_record_that_cannot_be_read_and_the_next_one_fails(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, StoreConfig(segment_size=1 << 20, queue_units=100, index_slots=100, index_entries=1000)) as service:
        bad = [put(service, "A", 0, bytes(9000)) for _ in range(10)][6]
        service.store.commit()
        machine.disk.spoil("commitlog/00000000000000000000", bad.phy_offset + 4200, 1)
        pull = service.store.pull("A", 0, 0, 4, 1 << 20, each(2))
        assert (pull.count, pull.next_offset) == (2, 4)
        with pytest.raises(Unreadable):
            service.store.pull("A", 0, 4, 4, 1 << 20, each(2))


async def test_a_known_filter_gets_one_part_and_fails_for_no_more_records_than_a_plain_pull(autojump_clock: object) -> None:
    parts: list[int] = []

    def odd(records: Sequence[memoryview]) -> list[bool]:
        parts.append(len(records))
        return [decode_record(record).queue_offset % 2 == 1 for record in records]

    machine = Machine()
    async with serving(machine, StoreConfig(segment_size=1 << 20, queue_units=100, index_slots=100, index_entries=1000)) as service:
        bad = [put(service, "A", 0, bytes(9000)) for _ in range(30)][22]
        service.store.commit()
        machine.disk.spoil("commitlog/00000000000000000000", bad.phy_offset + 4200, 1)
        pulls = [service.store.pull("A", 0, offset, 4, 1 << 20, Filter(accepts=odd)) for offset in (0, 8, 16)]
        assert [(pull.count, pull.next_offset) for pull in pulls] == [(4, 8), (4, 16), (2, 20)]
        assert parts == [4, 4, 8, 4]
