"""`LogUnits`: the units that the log's records call for. It is the authority when a queue file is in doubt."""

from __future__ import annotations

from collections.abc import Sequence

from trmq import kernel
from trmq.common.inner_batch import inner_count
from trmq.common.record import BLANK_SIZE_MIN
from trmq.log.base.dispatch import INNER_TAGS, UNQUEUED, unit_tags, walker
from trmq.log.base.index_files import UNIT
from trmq.log.commitlog.checked import RECORD_BYTES_MAX
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import Scanned, parse_record
from trmq.log.consumequeue.queue_ledger import Key
from trmq.message import SCHEDULE_TOPIC, TAGS, TRANSACTION_MASK, decode_properties, tags_code

PIECE_BYTES = 256 << 10
"""One step of a search reads this much of the log."""
EXTENSION_BELOW = -(1 << 62)
"""A lower tags code is an address in Apache's `consumequeue_ext/`."""


class LogUnits:
    """Derives units from the records of one log. All reads may raise `NotInMemory`."""

    def __init__(self, log: CommitLog, levels_ms: Sequence[int]) -> None:
        self.log = log
        self._levels_ms = levels_ms

    def confirms(self, key: Key, offset: int, unit: tuple[int, int, int], *, exactly: bool = False) -> bool:
        """Whether the unit points to the record with this topic, queue id and queue offset, and has its size and tags code.

        Without `exactly`, a tags code that Apache or other delay levels would give is right too.
        """
        phy, size, code = unit
        segment = self.log.segment_at(phy)
        if segment is None or not 0 < size <= RECORD_BYTES_MAX:
            return False
        record = parse_record(memoryview(self.log.checked.raw(phy, size)), 0, segment.end - phy, phy, check_body=False)
        if isinstance(record, str) or (record.topic, record.queue_id) != key or record.size != size:
            return False
        count, own_code = self._count_and_code(record)
        if not 0 <= offset - record.queue_offset < count:
            return False
        if exactly:
            return code == own_code
        if code == own_code or code < EXTENSION_BELOW:
            return True
        # The delay levels may have changed since. And Apache gives a timer the hash of its tag.
        return record.topic == SCHEDULE_TOPIC or code == tags_code(decode_properties(record.properties).get(TAGS))

    def piece(self, key: Key, phy: int, end: int) -> tuple[list[tuple[int, bytes]], int]:
        """Read some records from log offset `phy` on, and none from `end` on. Raises `Damaged`.

        Returns the runs of the queue's units among them, each with its first queue offset, and the log offset at which to go on.
        """
        data = bytes(self.log.checked.run(phy, min(PIECE_BYTES, end - phy)))
        segment = self.log.segment_at(phy)
        assert segment is not None
        name = key[0].encode()
        runs: list[tuple[int, bytes]] = []
        at = phy
        stop = phy + len(data)
        if name not in data:
            return runs, stop
        while at < stop:
            # The kernel takes as many records as it can. Python takes the one at which it stops.
            if kernel.compiled and (found := walker().gather(data, phy, segment.end - BLANK_SIZE_MIN, 0, at, stop, len(data))):
                at, _, _, all_units, _ = found
                runs += [(first, units) for topic, queue_id, first, _, _, units in all_units if (topic, queue_id) == (name, key[1])]
                continue
            record = parse_record(memoryview(data), at - phy, segment.end - at, at, check_body=False)
            if isinstance(record, str):  # the blank that closes the segment
                break
            if (record.topic, record.queue_id) == key:
                count, code = self._count_and_code(record)
                runs += [(record.queue_offset, UNIT.pack(at, record.size, code) * count)] if count else []
            at += record.size
        return runs, stop

    def _count_and_code(self, record: Scanned) -> tuple[int, int]:
        """The number of a record's units, and their tags code."""
        if record.sys_flag & TRANSACTION_MASK in UNQUEUED:
            return 0, 0
        if count := inner_count(record.sys_flag, record.queue_offset, record.properties):
            return count, INNER_TAGS
        return 1, unit_tags(record.topic, decode_properties(record.properties), record.store_ms, self._levels_ms)
