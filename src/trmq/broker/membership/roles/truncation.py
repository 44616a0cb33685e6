"""Truncates the log of a slave that has diverged from its master, between two rounds.

**No table refers to truncated records.** Consumer offsets, resets and the delay progress are lowered and made durable before the log is
truncated (`end_tables`). After a crash between the two steps, some messages are delivered twice. The other order would skip messages. The
log offsets of topic deletions are compared with the log's end at every start (`topic_removal.end_with_log`).

**A log that the master cannot continue is dropped whole** (`trmq.log.dropping`). The tables are then lowered as at any start. The broker
keeps its id and its vote, so `lost_tail` must keep it from becoming the master with less than it had.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial

import trio

from trmq.broker.base.turns import finished
from trmq.broker.state.open_store import OpenStore
from trmq.broker.tables import offsets
from trmq.broker.tables.forced_tails import lost_label
from trmq.broker.tables.offset_text import Offsets
from trmq.common.generations import generation_of
from trmq.errors import DiskFull, OffsetOutOfRange, Unreadable
from trmq.log import Store
from trmq.log.base.damage import Damaged
from trmq.log.base.dispatch import UNQUEUED
from trmq.log.base.index_files import UNUSABLE
from trmq.log.commitlog.checksums import checks_until
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import Scanned
from trmq.log.commitlog.scan import Scan, good_after
from trmq.log.durability.durability import ReopenNeeded
from trmq.log.durability.index_truncation import queues_of_tail
from trmq.log.truncate import remove_tail, save_tail
from trmq.message import TRANSACTION_MASK
from trmq.replica.slave_session import NewCopyNeeded, TruncationNeeded
from trmq.runtime.signals import paced

from .offset_fit import FEW_QUEUES

logger = logging.getLogger("trmq.replica")

FOR_EVER = 1 << 63
RETRY_S = 60.0
"""The pause after a failed truncation."""
ELECTED_RETRY_S = 2.0
"""The pause for a diverged slave under elections. It has no consumers to disturb, and its group lacks a replica meanwhile."""
IF_UNREADABLE = "if that lasts, stop this broker and run `trmq store resync --master-too` on its data directory"


def note_damage(opened: OpenStore, cut: TruncationNeeded) -> None:
    """If `cut` removes a damaged tail, the broker cannot become the master from now on."""
    if not cut.diverged and cut.at < opened.store.max_phy:
        _lose_tail(opened, cut.at)


def _lose_tail(opened: OpenStore, at: int) -> None:
    """Note that the log is about to lose its records from `at` on, so that the broker does not become the master without them."""
    if opened.failover is None:
        opened.broker.lost_tail.note(at, 0, opened.store.max_phy)
    else:
        opened.failover.lose_tail(at)


async def truncate_log(opened: OpenStore, cut: TruncationNeeded) -> None:
    """Save the tail to a file, lower the tables, then truncate. A damaged tail may hold the last copy of a message, too.

    On a full or unreadable disk the broker keeps its log and tries again later. Raises `ReopenNeeded` if recovery has to finish the work.
    """
    broker = opened.broker
    what = "the messages that only this broker stored while it was the master" if cut.diverged else "the truncated bytes"
    if not opened.identity.was_master and (cut.diverged or isinstance(cut, NewCopyNeeded)):
        what = "the messages of its former log" if isinstance(cut, NewCopyNeeded) else "the records that its master lacks"
    if is_forced := _is_forced(opened, cut):
        what = "the messages that the group lost in a forced switch (`trmq ha resend` sends them again)"

    def saved(path: str) -> None:
        broker.forced_tails.note(path)
        logger.warning("%s: %s are kept in %s", cut, what, path)

    try:
        label = await lost_label(opened.store.log, cut.at) if is_forced else ""
        if broker.lost_tail.damaged_at is not None:
            await broker.lost_tail.save()
        if isinstance(cut, NewCopyNeeded):
            if cut.at < opened.store.max_phy:
                saved(await save_tail(opened.store.disk, opened.store.log, cut.at, label))
            await _drop_log(opened, cut)
        else:
            await remove_tail(opened.store.log, cut.at, saved, partial(_truncate, opened), label)
    except (DiskFull, OffsetOutOfRange, Unreadable, Damaged, ReopenNeeded) as error:
        if opened.store.max_phy > cut.at or isinstance(cut, NewCopyNeeded):
            remedy = IF_UNREADABLE if isinstance(error, (Unreadable, Damaged)) else "free some space on the disk"
            pause_s = ELECTED_RETRY_S if broker.config.elects and cut.diverged else RETRY_S
            broker.rounds.truncation_failure = trio.current_time() + pause_s, f"{error}; {remedy}"
            logger.error("the log could not be truncated at offset %d: %s; the broker tries again by itself", cut.at, error)
        if isinstance(error, ReopenNeeded):
            raise


def _is_forced(opened: OpenStore, cut: TruncationNeeded) -> bool:
    """Whether the tail is of an earlier generation, so that a forced switch has cut it off.

    Only such a tail may have acknowledged records: within a generation, each master has all of them. A slave takes its master's epochs only
    after the truncation, so the answer is the same after a crash.
    """
    failover = opened.failover
    if failover is None or not cut.diverged or not opened.broker.config.enable_dleger_commit_log:
        return False
    return generation_of(failover.epochs.at(cut.at).number) < generation_of(failover.assignment.epoch)


async def _drop_log(opened: OpenStore, cut: NewCopyNeeded) -> None:
    """Save that this broker loses its whole log, and then ask for the store to be opened without it."""
    broker = opened.broker
    _lose_tail(opened, 0)
    await broker.lost_tail.save()
    opened.group_file.note_queues(knows_all=False)
    await opened.group_file.save()
    logger.warning("%s: this broker drops its log (it deletes its commit log files), and copies its master's from the beginning", cut)
    broker.rounds.drop_log()


async def _truncate(opened: OpenStore, at: int) -> None:
    await end_tables(opened, at)
    await opened.store_service.truncate(at)
    opened.phy_at_start = min(opened.phy_at_start, at)
    opened.broker.lost_tail.damaged_at = None


async def end_tables(opened: OpenStore, at: int) -> None:
    """Lower all tables to a log that ends at `at`, and make them durable. Raises `DiskFull`."""
    broker = opened.broker
    first_offsets = await _first_offsets(opened.store.log, at)

    def end_of(topic: str, queue_id: int) -> int | None:
        """Where the queue will end after the truncation. If it cannot be read, its first record in the tail tells that, or nothing."""
        try:
            queue = opened.store.queue(topic, queue_id)
            return 0 if queue is None else queue.max_offset if queue.end_phy <= at else queue.find(at)
        except UNUSABLE:
            return first_offsets.get((topic, queue_id))

    for feature in opened.features:
        await feature.truncating(at, _valid_records(opened.store.log, at))
    await finished(broker.offsets.end_with(end_of, await _ends_that_stay(opened.store, at)))
    broker.offsets.dirty = True  # the table's own file may have higher offsets than the table
    broker.metadata.mark(offsets.PATH)
    await broker.metadata.write()


async def _ends_that_stay(store: Store, at: int) -> Offsets:
    """The ends of the queues without a record in the tail. Opening these would make a truncation as slow as the store is large."""
    if store.confirm < store.max_phy or len(store.indexes.closed) <= FEW_QUEUES:  # a damaged record may belong to any queue
        return {}
    of_tail = await queues_of_tail(store, at, checks_until(store.disk, store.log.segment_at(at), at), trio.lowlevel.checkpoint)
    ends = store.indexes.ends_by_topic()
    for topic, queue_id in of_tail:
        ends.get(topic, {}).pop(queue_id, None)
    return ends


async def _first_offsets(log: CommitLog, at: int) -> dict[tuple[str, int], int]:
    """The first queue offset of each queue in the tail."""
    first_offsets: dict[tuple[str, int], int] = {}
    async for record in paced(_valid_records(log, at)):
        if record.sys_flag & TRANSACTION_MASK not in UNQUEUED:
            first_offsets.setdefault((record.topic, record.queue_id), record.queue_offset)
    return first_offsets


def _valid_records(log: CommitLog, start: int) -> Iterator[Scanned]:
    """All valid records from `start` on, including those after a damaged record."""
    at: int | None = start
    while at is not None and at < log.max_phy:
        scan = Scan(log, at)
        yield from scan
        at = good_after(log, scan.end, FOR_EVER) if scan.end < log.max_phy else None
