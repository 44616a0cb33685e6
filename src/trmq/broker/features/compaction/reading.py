"""Pulls and searches in a snapshot. Both find their chunk by binary search, so they need no index."""

from __future__ import annotations

from trmq.common.message_filter import FILTER_COST_MAX, Filter
from trmq.log import Pull, PullStatus
from trmq.log.base.index_files import first_true
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.consumequeue.unpacking import selects

from .snapshots import Seal, Snapshots, offset_of, time_of


def pull(
    snapshots: Snapshots, seal: Seal, index: QueueIndex, offset: int, max_messages: int, max_bytes: int, wanted: Filter | None
) -> Pull | None:
    """The snapshot's messages from `offset` on, out of one chunk. None if it has none between `offset` and the queue's first unit."""
    chunk = first_true(seal.first_chunk, seal.end_chunk, lambda chunk: snapshots.last(seal, chunk).offset >= offset)
    # A chunk may have been given up since the search has noted its last message. The messages of the later chunks must still come.
    chunks = (list(snapshots.records(number)) for number in range(chunk, seal.end_chunk))
    found: list[memoryview] = []
    start = offset
    total = 0
    cost = 0
    for record in next((records for records in chunks if records), []):
        if (own := offset_of(record)) < offset:
            continue
        if (
            own >= index.min_offset
            or cost >= FILTER_COST_MAX
            or (found and (len(found) >= max_messages or total + len(record) > max_bytes))
        ):
            break
        offset = own + 1
        if wanted is not None:
            cost += wanted.cost * (1 + (len(record) >> 10))
        if wanted is None or selects(wanted, record):
            found.append(record)
            total += len(record)
    if offset == start:
        return None
    status = PullStatus.FOUND if found else PullStatus.NO_MATCHED_MESSAGE
    return Pull(
        status,
        next_offset=offset,
        min_offset=0,
        max_offset=index.max_offset,
        slices=found,
        size=total,
        count=len(found),
        last_phy=seal.phy,
        effort=cost / FILTER_COST_MAX,
    )


def first_since(snapshots: Snapshots, seal: Seal, ms: int) -> int:
    """The offset after the last message of the snapshot that was stored before `ms`. 0 if there is none."""
    chunk = first_true(seal.first_chunk, seal.end_chunk, lambda chunk: snapshots.last(seal, chunk).store_ms >= ms)
    offset = snapshots.last(seal, chunk - 1).offset + 1
    for record in snapshots.records(chunk) if chunk < seal.end_chunk else ():
        if time_of(record) >= ms:
            break
        offset = offset_of(record) + 1
    return offset
