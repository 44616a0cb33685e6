"""Finds the log offset from which queues are rebuilt in a store without our checkpoint, such as Apache's.

After a crash it is the newest segment whose first record is at least 3 s older than the log and queue times of Apache's checkpoint. After a
clean stop it is the newest segment that begins at or below the queues' end (`>=`, ref:store#S18). Both rules assume that all queues are
equally far. An interrupted trmq start breaks that, so it records where it began (`Checkpoints.note_building`).

Source: `CommitLog#recoverNormally`, `#recoverAbnormally`. Upholds P-REC-6.
"""

from __future__ import annotations

from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.scan import parse_record
from trmq.log.durability.checkpoint import Checkpoints

APACHE_MARGIN_MS = 3000


def queues_start(log: CommitLog, checkpoints: Checkpoints, known: int, *, dirty_stop: bool) -> int:
    """The log offset of a segment's beginning. `known` is the end of the last record that any queue points to."""
    durable_ms = min(checkpoints.apache.log_ms, checkpoints.apache.queues_ms) - APACHE_MARGIN_MS
    building_from = checkpoints.building_from
    for segment in reversed(log.segments if known else []):
        if building_from is not None and segment.base > building_from:
            continue
        first = parse_record(segment.file.read_at(0, min(segment.size, 8 << 20)), 0, segment.size, segment.base)
        if not isinstance(first, str) and ((0 < first.store_ms <= durable_ms) if dirty_stop else segment.base <= known):
            return segment.base
    return log.min_phy
