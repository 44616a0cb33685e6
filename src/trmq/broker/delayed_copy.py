"""The delivered copy of a delayed message: its properties, and the field that names the original."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from trmq.message import DELAY, REAL_TOPIC, SCHEDULE_TOPIC, TIMERS, TRANSACTION_MASK, WAIT
from trmq.record import decode_record

if TYPE_CHECKING:
    from trmq.log.commit_log import CommitLog
    from trmq.log.scan import Scanned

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


def delivered_properties(properties: Mapping[str, str]) -> dict[str, str]:
    """The properties of the delivered copy: no delay, and WAIT=false. REAL_* stay, as in Apache. They are never longer than the stored
    properties, so the copy always fits a record."""
    kept = {name: value for name, value in properties.items() if name != DELAY and name not in TIMERS}
    if WAIT in kept:
        kept[WAIT] = "false"
    return kept
