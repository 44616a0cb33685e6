"""A pull with a filter that reads the records, as a filter on properties must."""

from __future__ import annotations

from log.store_world import Machine, put, serving
from trmq.log import PullStatus, StoreConfig
from trmq.log.reader import FILTER_COST_MAX
from trmq.message import tags_code
from trmq.message_filter import Filter
from trmq.record import decode_record, decode_records

CONFIG = StoreConfig(segment_size=8192, queue_units=100, index_slots=100, index_entries=1000)


async def test_records_are_read_after_their_tags_matched_and_only_as_many_as_their_cost_allows(autojump_clock: object) -> None:
    seen: list[int] = []

    def large(record: memoryview) -> bool:
        seen.append(int(decode_record(record).body))
        return seen[-1] > 5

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
