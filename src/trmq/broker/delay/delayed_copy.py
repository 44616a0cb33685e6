"""The delivered copy of a delayed message: the field that names the original."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trmq.message import REAL_TOPIC, SCHEDULE_TOPIC, TRANSACTION_MASK
from trmq.record import decode_record

if TYPE_CHECKING:
    from trmq.log.commitlog.commit_log import CommitLog
    from trmq.log.commitlog.scan import Scanned

LEVEL_BITS = 16


def source_field(level: int, offset: int) -> int:
    """Names the original, by its level and queue offset, in a field of the copy that only transactions use."""
    return offset << LEVEL_BITS | level


def source_of(log: CommitLog, record: Scanned) -> tuple[int, int] | None:
    """The level and queue offset of the original, or None if this record is not a delivered copy."""
    if record.topic == SCHEDULE_TOPIC or record.sys_flag & TRANSACTION_MASK or REAL_TOPIC.encode() not in record.properties:
        return None
    view = log.read(record.phy, record.size)
    source = 0 if view is None else decode_record(view, check_crc=False).prepared_offset
    return (source & (1 << LEVEL_BITS) - 1, source >> LEVEL_BITS) if source else None
