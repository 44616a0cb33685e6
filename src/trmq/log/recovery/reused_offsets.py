"""Handles a log in which two records have the same queue offset.

After a crash Apache's broker takes the next queue offset from its queue files. If a power cut shortened them but not the log, it reuses
some offsets. Both records are valid. The later message gets the offset, as in Apache's own queue. The earlier messages from that offset on
are then in no queue.

Source: ref:store#7 (ref:store#S19).
"""

from __future__ import annotations

from trmq.common.inner_batch import inner_count
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import parse_record
from trmq.log.consumequeue.queue_index import QueueIndex


def drop_reused(log: CommitLog, queue: QueueIndex, topic: str, queue_id: int, queue_offset: int, phy: int) -> int:
    """If the record at `phy` reuses a queue offset, drop the queue's units from that offset on. Returns how many were dropped.

    If the log has no matching record for the old unit, the queue is damaged and stays unchanged. Raises one of `index_files.UNUSABLE`.
    """
    if phy < queue.end_phy or queue_offset == 0 or not max(queue.min_offset, queue.stored_from) <= queue_offset < queue.max_offset:
        return 0
    unit = queue.unit(queue_offset)
    if unit is None or not is_message(log, unit[0], unit[1], topic, queue_id, queue_offset):
        return 0
    count = queue.max_offset - queue_offset
    queue.truncate(unit[0], followed=True)
    return count


def is_message(log: CommitLog, phy: int, size: int, topic: str, queue_id: int, queue_offset: int) -> bool:
    """Whether these bytes of the log are a record with this topic, queue id and queue offset."""
    segment = log.segment_at(phy)
    if segment is None:
        return False
    record = parse_record(segment.file.read_at(phy - segment.base, size), 0, segment.end - phy, phy, check_body=False)
    if isinstance(record, str) or (record.topic, record.queue_id) != (topic, queue_id):
        return False
    # An inner batch has a range of queue offsets.
    return 0 <= queue_offset - record.queue_offset < (inner_count(record.sys_flag, record.queue_offset, record.properties) or 1)
