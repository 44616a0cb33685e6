"""Decides whether zeros in a queue's last file are its end or a lost sector.

This is for a queue without a row in the ledger, as after Apache ran. If a lost sector were taken for the end, it would hide all
later messages, and new messages would reuse their queue offsets. Stale units may follow a true end, so a later unit counts only if the log
has its record.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from trmq.log.base.index_files import UNIT, UNIT_SIZE, CorruptIndex, first_true, valid_prefix
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.recovery.reused_offsets import is_message

LOOK_UNITS = 420
"""How many units after a queue's apparent end are read at first. They fill a little more than two pages."""


@attrs.frozen
class EndCheck:
    """Checks the end of each queue when it is opened.

    The units of records below log offset `durable` were synced, so only such a unit proves a loss. `deleted` comes from
    `read_deleted_topics`.
    """

    log: CommitLog
    durable: int
    deleted: Mapping[str, int]
    units_per_file: int

    def __call__(self, queue: QueueIndex, topic: str, queue_id: int) -> None:
        """Check a queue that was just opened. Raises `CorruptIndex` if valid units follow its apparent end."""
        raw = queue.after_end(LOOK_UNITS)
        if raw == bytes(len(raw)):
            return
        # Units are numbered from the apparent end here. `first` is the first one after unit 0 that is not all zeros.
        first = (len(raw) - len(raw[UNIT_SIZE:].lstrip(b"\0"))) // UNIT_SIZE
        last = queue.unit(queue.max_offset - 1)
        after = queue.end_phy if last is None else last[0]  # the last record may have more units: an inner batch
        # A true later unit names a record at or after `begin`.
        begin = max(after, self.deleted.get(topic, 0), self.log.min_phy)

        def place(number: int) -> tuple[int, ...]:
            """The log offset and the size in a unit after the end. An invalid unit gives `(begin, 0)`, which ends the search below."""
            unit = queue.after_end(1, number)
            return UNIT.unpack(unit)[:2] if valid_prefix(unit) else (begin, 0)

        kept = first_true(first + 1, self.units_per_file, lambda number: place(number)[0] >= begin)
        # The unit `first` may be lost in part, or its record may have expired. So the next one that is not below `begin` is tried too.
        for number in (first, kept):
            phy, size = place(number)
            offset = queue.max_offset + number
            if begin <= phy < phy + size <= self.durable and is_message(self.log, phy, size, topic, queue_id, offset):
                raise CorruptIndex(f"its file has lost entry {queue.max_offset}, although the later entry {offset} exists")
