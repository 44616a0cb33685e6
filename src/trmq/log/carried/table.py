"""`CarriedTable`: the carried messages of one store."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import takewhile

from trmq.common.record import decode_record
from trmq.log.base.placeholder import is_placeholder
from trmq.log.commitlog.checked import CheckedLog

from .directory import Entry
from .queue import CarriedQueue

Key = tuple[str, int]


class CarriedTable:
    """Finds carried messages, and reads their records from the chunks. It has no queue without rows.

    `on_change` gets the topic and the id of each queue whose rows have changed, and the rows, or None if it has none left.
    """

    def __init__(self, log: CheckedLog, on_change: Callable[[Key, CarriedQueue | None], None]) -> None:
        self._log = log
        self._on_change = on_change
        self.topics: dict[str, dict[int, CarriedQueue]] = {}
        self.count = 0
        """The rows of all queues."""
        self._by_phy: dict[int, CarriedQueue] = {}
        self._chunk = -1, b""
        """The log offset and the body of the chunk that was read last."""

    def get(self, topic: str, queue_id: int) -> CarriedQueue | None:
        return self.topics.get(topic, {}).get(queue_id)

    def keys(self) -> list[Key]:
        return [(topic, queue_id) for topic, queues in self.topics.items() for queue_id in queues]

    def apply(self, entry: Entry) -> None:
        queues = self.topics.setdefault(entry.topic, {})
        queue = queues.setdefault(entry.queue_id, CarriedQueue())
        former = queue.apply(entry)
        self.count += len(entry.rows) - len(former)
        # The other messages of an inner batch may stay.
        for phy in former:
            if queue.row_at_phy(phy) is None:
                self._by_phy.pop(phy, None)
        self._by_phy.update((row.phy, queue) for row in entry.rows)
        if not queue:
            del queues[entry.queue_id]
        if not queues:
            del self.topics[entry.topic]
        # A truncation may have given the chunk's log offset to another record.
        self._chunk = -1, b""
        self._on_change((entry.topic, entry.queue_id), queue or None)

    def drop_below(self, topic: str, queue_id: int, phy: int, rows_max: int) -> bool:
        """Forget the queue's messages below this log offset, but at most `rows_max`. Returns whether some were there."""
        queue = self.get(topic, queue_id)
        count = 0 if queue is None else min(queue.row_from_phy(phy), rows_max)
        if queue is not None and count:
            self.apply(Entry(topic, queue_id, first=0, end=queue.offsets[count - 1] + 1, queue_end=0))
        return count > 0

    def drop_chunks_below(self, topic: str, queue_id: int, phy: int, rows_max: int) -> bool:
        """Forget some adjacent messages of the queue whose chunks lie below this log offset. Returns whether there were some."""
        queue = self.get(topic, queue_id)
        if queue is None or (lowest := queue.lowest_chunk()) >= phy:
            return False
        first = queue.chunk_phys.index(lowest)
        count = sum(1 for _ in takewhile(phy.__gt__, queue.chunk_phys[first : first + rows_max]))
        self.apply(Entry(topic, queue_id, queue.offsets[first], queue.offsets[first + count - 1] + 1, queue_end=0))
        return True

    def record(self, phy: int, size: int | None = None) -> memoryview | None:
        """The carried record with this log offset, and with `size` bytes if that is given. None if there is none, or if it was given up.

        Raises `Damaged` and `NotInMemory` for its chunk.
        """
        queue = self._by_phy.get(phy)
        row = None if queue is None else queue.row_at_phy(phy)
        if queue is None or row is None or size not in (None, queue.sizes[row]):
            return None
        if self._chunk[0] != queue.chunk_phys[row]:
            chunk = self._log.record(queue.chunk_phys[row], queue.chunk_sizes[row])
            if chunk is None or is_placeholder(chunk):
                return None
            self._chunk = queue.chunk_phys[row], decode_record(chunk, check_crc=False).body
        at = queue.ats[row]
        return memoryview(self._chunk[1])[at : at + queue.sizes[row]]

    def candidates(self, topic: str, key: str, begin_ms: int, end_ms: int, within: range) -> Iterator[int | None]:
        """Yield the log offsets in `within` of the topic's messages that may have this key. None is a pause."""
        for queue in list(self.topics.get(topic, {}).values()):
            yield from (phy for phy in queue.candidates(key, begin_ms, end_ms) if phy is None or phy in within)
