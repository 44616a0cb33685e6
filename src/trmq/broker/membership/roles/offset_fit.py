"""Lowers the consumer offsets to the ends of their queues, and opens as few queues as it can.

After a crash, only its files tell where a quiet queue ends. But this version saves and copies an offset only after its messages. So the
offsets of an existing queue are *trusted*, unless they come from Apache's broker, whose offsets can be beyond its own queues.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Literal

from trmq.broker.base.reading_rule import unreadable_file
from trmq.broker.base.turns import finished
from trmq.broker.serving.upkeep.removed_queues import began_below
from trmq.broker.tables import offsets
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offsets import OffsetTable
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.commitlog.checksums import group_before
from trmq.log.commitlog.parse import Scanned
from trmq.log.commitlog.scan import Scan, ScannedRun
from trmq.log.consumequeue.queue_table import UNKNOWN_END, QueueIndexSet
from trmq.runtime.signals import paced

logger = logging.getLogger("trmq.broker")

OPENING_BYTES = 32 << 10
"""Opening a queue takes about as long as reading this much of the log."""
FEW_QUEUES = 64
"""Opening up to this many queues is faster than reading the first piece of the log."""
Trusted = Literal["none", "unopened", "all"]
"""The existing queues whose offsets need no comparison: none, those that are not open, or all."""


async def lower_offsets(store: Store, table: OffsetTable, metadata: Metadata, *, trusted: Trusted, is_slave: bool) -> None:
    """Lower each offset to at most the end of its queue, durably. `trusted` names the existing queues that need no comparison."""
    written_at = table.log_end
    maybe_new = set() if written_at is None or written_at >= store.max_phy else await _may_begin_after(store, written_at)
    uncompared = table.uncompared
    table.uncompared = None
    is_plain_promotion = trusted == "unopened" and not is_slave and not maybe_new
    if is_plain_promotion and uncompared is not None and uncompared.removed_queues == store.indexes.removed:
        lowered = await finished(table.end_with(store.indexes.known_end, {}, uncompared.keys))
    else:
        lowered = await _lower_all(store, table, trusted, maybe_new)
    table.log_end = None
    if lowered:
        logger.warning(
            "%d consumer offsets were beyond the ends of their queues and were lowered to them: this broker no longer has messages that "
            "were already consumed, because they have expired or are lost",
            lowered,
        )
        metadata.mark(offsets.PATH)
        await metadata.write_or_wait()


async def compare_ahead(table: OffsetTable, indexes: QueueIndexSet) -> None:
    """Compare the offsets with the known ends of the queues now, so that a promotion has less to do.

    An elected slave calls this now and then. Its promotion then compares only the offsets that have changed since.
    """
    if table.uncompared is None or table.uncompared.removed_queues != indexes.removed:
        table.uncompared = offsets.Uncompared(set(table.table), indexes.removed)
    keys = table.uncompared.keys
    async for key in paced(list(keys)):
        topic = key.rpartition("@")[0]
        if all(offset <= indexes.known_end(topic, queue_id) for queue_id, offset in table.table.get(key, {}).items()):
            keys.discard(key)


async def _lower_all(store: Store, table: OffsetTable, trusted: Trusted, maybe_new: set[tuple[str, int]]) -> int:
    """Compare all offsets that are not trusted with their queues. Returns how many were lowered.

    `maybe_new` has the queues that may have begun after the table was written. If one has, its offsets become 0.
    """
    written_at = table.log_end
    ends = store.indexes.ends_by_topic()
    if trusted == "all":
        ends = {topic: {queue_id: UNKNOWN_END if end else 0 for queue_id, end in queues.items()} for topic, queues in ends.items()}
    elif trusted == "none":
        ends = {topic: {queue_id: end for queue_id, end in queues.items() if end != UNKNOWN_END} for topic, queues in ends.items()}
    for topic, queue_id in maybe_new:
        ends.get(topic, {}).pop(queue_id, None)

    to_open: dict[tuple[str, int], int | None] = {}

    def known_end(topic: str, queue_id: int) -> int | None:
        if (known := ends.get(topic, {}).get(queue_id)) is None:
            to_open[topic, queue_id] = None
        return known

    def read_end(topic: str, queue_id: int) -> int | None:
        if written_at is not None and (topic, queue_id) in maybe_new and not began_below(store, topic, queue_id, written_at):
            return 0
        return _end_of(store, topic, queue_id)

    lowered = await finished(table.end_with(known_end, ends))
    # Opening a queue may need a search of the whole log, so it cannot be part of a step.
    async for key in paced(list(to_open)):
        with suppress(Damaged):  # its offsets stay unchanged
            to_open[key] = await loaded(store.disk, partial(read_end, *key), is_patient=False)
    if to_open:
        lowered += await finished(table.end_with(lambda topic, queue_id: to_open.get((topic, queue_id)), ends))
    return lowered


async def _may_begin_after(store: Store, phy: int) -> set[tuple[str, int]]:
    """The queues that may have got their first message at this log offset or later."""
    indexes = store.indexes
    start = max(phy, store.min_phy)
    end = min(indexes.closed_below, store.max_phy)
    found = set[tuple[str, int]]()
    is_cheaper = len(indexes.closed) > FEW_QUEUES and 0 < end - start <= OPENING_BYTES * len(indexes.closed)
    if is_cheaper and unreadable_file(store.disk) is None:  # a bad sector in that part would stop each start
        segment = store.log.segment_at(start)
        assert segment is not None
        scan = Scan(store.log, start, checksum_position=group_before(store.disk, segment, start)[0], check_body=False)
        with suppress(Damaged):
            async for records in paced(scan.in_runs((end,))):
                found.update(_begun_by(records))
                if scan.end >= end:
                    break
        start = scan.end
    if start < end:  # that part of the log is too long, or damaged
        found.update(indexes.closed)
    return found.union(indexes.open_beyond(phy))


def _begun_by(records: Scanned | ScannedRun) -> Iterator[tuple[str, int]]:
    """The queues whose first message, at queue offset 0, is among these records."""
    if isinstance(records, ScannedRun):
        yield from ((topic.decode(), queue_id) for topic, queue_id, first, _, _, _ in records.units if not first)
    elif not records.queue_offset:
        yield records.topic, records.queue_id


def _end_of(store: Store, topic: str, queue_id: int) -> int | None:
    """Open a queue and return its end: 0 if it does not exist, and None if it cannot be read."""
    try:
        queue = store.queue(topic, queue_id)
    except UNUSABLE:
        return None  # its offsets stay unchanged
    return 0 if queue is None else queue.max_offset
