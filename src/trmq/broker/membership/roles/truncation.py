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
from typing import Protocol

import trio

from trmq.broker.base.transitions import Transitions
from trmq.broker.base.turns import finished
from trmq.broker.features.feature import Features
from trmq.broker.tables import offsets
from trmq.broker.tables.forced_tails import ForcedTails, lost_label
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offset_text import Offsets
from trmq.broker.tables.offsets import OffsetTable
from trmq.common.generations import generation_of
from trmq.config import BrokerConfig
from trmq.errors import DiskFull, OffsetOutOfRange, Unreadable
from trmq.log import Store, StoreService
from trmq.log.base.dispatch import UNQUEUED
from trmq.log.base.index_files import UNUSABLE
from trmq.log.commitlog.checksums import checks_until
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.scan import Scan, Scanned, good_after
from trmq.log.durability.durability import ReopenNeeded
from trmq.log.durability.index_truncation import queues_of_tail
from trmq.log.truncate import remove_tail, save_tail
from trmq.message import TRANSACTION_MASK
from trmq.replica.slave_session import NewCopyNeeded, TruncationNeeded
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.group_file import GroupFile
from trmq.replica.standing.identity import Identity
from trmq.replica.standing.lost_tail import LostTail
from trmq.runtime.signals import paced

from .offset_fit import FEW_QUEUES

logger = logging.getLogger("trmq.replica")

FOR_EVER = 1 << 63
RETRY_S = 60.0
"""The pause after a failed truncation."""
ELECTED_RETRY_S = 2.0
"""The pause for a diverged slave under elections. It has no consumers to disturb, and its group lacks a replica meanwhile."""
IF_UNREADABLE = "if that lasts, stop this broker and run `trmq store resync --master-too` on its store"


class Truncating(Protocol):
    """The log, and all that refers to its end."""

    config: BrokerConfig
    failover: Failover | None
    features: Features
    forced_tails: ForcedTails
    group_file: GroupFile
    identity: Identity
    lost_tail: LostTail
    metadata: Metadata
    offsets: OffsetTable
    phy_at_start: int
    rounds: Transitions
    store: Store
    store_service: StoreService


def note_damage(broker: Truncating, cut: TruncationNeeded) -> None:
    """If `cut` removes a damaged tail, the broker cannot become the master from now on."""
    if not cut.diverged and cut.at < broker.store.max_phy:
        _lose_tail(broker, cut.at)


def _lose_tail(broker: Truncating, at: int) -> None:
    """Note that the log is about to lose its records from `at` on, so that the broker does not become the master without them."""
    if broker.failover is None:
        broker.lost_tail.note(at, 0, broker.store.max_phy)
    else:
        broker.failover.lose_tail(at)


async def truncate_log(broker: Truncating, cut: TruncationNeeded) -> None:
    """Save the tail to a file, lower the tables, then truncate. A damaged tail may hold the last copy of a message, too.

    On a full or unreadable disk the broker keeps its log and tries again later. Raises `ReopenNeeded` if recovery has to finish the work.
    """
    what = "the messages that only this broker held as the master" if cut.diverged else "the truncated bytes"
    if not broker.identity.was_master and (cut.diverged or isinstance(cut, NewCopyNeeded)):
        what = "the messages of its former log" if isinstance(cut, NewCopyNeeded) else "the records that its master lacks"
    if is_forced := _is_forced(broker, cut):
        what = "the messages that a forced switch has left for `trmq ha resend`"

    def saved(path: str) -> None:
        broker.forced_tails.note(path)
        logger.warning("%s: %s are kept in %s", cut, what, path)

    try:
        label = await lost_label(broker.store.log, cut.at) if is_forced else ""
        if broker.lost_tail.damaged_at is not None:
            await broker.lost_tail.save()
        if isinstance(cut, NewCopyNeeded):
            if cut.at < broker.store.max_phy:
                saved(await save_tail(broker.store.disk, broker.store.log, cut.at, label))
            await _drop_log(broker, cut)
        else:
            await remove_tail(broker.store.log, cut.at, saved, partial(_truncate, broker), label)
    except (DiskFull, OffsetOutOfRange, Unreadable, ReopenNeeded) as error:
        if broker.store.max_phy > cut.at or isinstance(cut, NewCopyNeeded):
            remedy = IF_UNREADABLE if isinstance(error, Unreadable) else "make room for it"
            pause_s = ELECTED_RETRY_S if broker.config.elects and cut.diverged else RETRY_S
            broker.rounds.truncation_failure = trio.current_time() + pause_s, f"{error}; {remedy}"
            logger.error("the log was not cut at %d: %s", cut.at, error)
        if isinstance(error, ReopenNeeded):
            raise


def _is_forced(broker: Truncating, cut: TruncationNeeded) -> bool:
    """Whether the tail is of an earlier generation, so that a forced switch has cut it off.

    Only such a tail may have acknowledged records: within a generation, each master has all of them. A slave takes its master's epochs only
    after the truncation, so the answer is the same after a crash.
    """
    failover = broker.failover
    if failover is None or not cut.diverged or not broker.config.enable_dleger_commit_log:
        return False
    return generation_of(failover.epochs.at(cut.at).number) < generation_of(failover.assignment.epoch)


async def _drop_log(broker: Truncating, cut: NewCopyNeeded) -> None:
    """Save that this broker loses its whole log, and then ask for the store to be opened without it."""
    _lose_tail(broker, 0)
    await broker.lost_tail.save()
    broker.group_file.note_queues(knows_all=False)
    await broker.group_file.save()
    logger.warning("%s: this broker drops its log, and copies its master's from the beginning", cut)
    broker.rounds.drop_log()


async def _truncate(broker: Truncating, at: int) -> None:
    await end_tables(broker, at)
    await broker.store_service.truncate(at)
    broker.phy_at_start = min(broker.phy_at_start, at)
    broker.lost_tail.damaged_at = None


async def end_tables(broker: Truncating, at: int) -> None:
    """Lower all tables to a log that ends at `at`, and make them durable. Raises `DiskFull`."""
    first_offsets = await _first_offsets(broker.store.log, at)

    def end_of(topic: str, queue_id: int) -> int | None:
        """Where the queue will end after the truncation. If it cannot be read, its first record in the tail tells that, or nothing."""
        try:
            queue = broker.store.queue(topic, queue_id)
            return 0 if queue is None else queue.max_offset if queue.end_phy <= at else queue.find(at)
        except UNUSABLE:
            return first_offsets.get((topic, queue_id))

    for feature in broker.features:
        await feature.truncating(at, _valid_records(broker.store.log, at))
    await finished(broker.offsets.end_with(end_of, await _ends_that_stay(broker.store, at)))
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
