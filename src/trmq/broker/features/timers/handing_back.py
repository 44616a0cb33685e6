"""Writes the pending timers into Apache's files at a clean stop, so that Apache's broker can use the store."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing

import trio

from trmq.config import BrokerConfig
from trmq.errors import DiskFull
from trmq.log import StoreService
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.timer_code import CODE_MIN, KIND_MASK, RECALL, SLOT_MS_MAX
from trmq.message import TIMER_DEL_UNIQKEY
from trmq.runtime.signals import paced

from .admission import slot_ms
from .heap import BLOCK, Entry
from .pending import Pending
from .queue import TimerQueue
from .wheel import DEFAULT, DELETE, TimerLog, WheelEntry, read_apache_progress, write_files

logger = logging.getLogger("trmq.broker")

# The time limit is `WRITE_S`, and a second for each `RECORDS_A_SECOND` records.
# So it grows with the timer queue, also beyond the usual limit of a stop. A healthy machine is many times faster.
WRITE_S = 5.0
RECORDS_A_SECOND = 10_000


async def hand_back(service: StoreService, config: BrokerConfig) -> None:
    """Write Apache's timer files, if the store has ever had a timer. If the time or the disk does not allow that, only warn.

    Call it after the last append, in any role. Raises `DiskFailed`.
    """
    queue = TimerQueue(service.store, is_patient=False)
    problem = "it took too long"
    try:
        with trio.move_on_after(WRITE_S + len(queue.span()) / RECORDS_A_SECOND, shield=True):
            if queue.next_offset():
                await _write(service, config, queue)
            return
    except (Damaged, DiskFull, *UNUSABLE) as error:
        problem = str(error)
    logger.warning(
        "if Apache's broker is started on this data directory, it delivers scheduled messages again, because its timer log was not "
        "written: %s",
        problem,
    )


async def _write(service: StoreService, config: BrokerConfig, queue: TimerQueue) -> None:
    """Load the pending timers from the flushed log, and write them as Apache's timer log."""
    await service.flush()
    pending, _ = await queue.load(service.clock)
    apache = read_apache_progress(service.store.disk)
    replaced = await _rolled_by_apache(queue, pending, 0 if apache is None else apache.queue_offset)
    now_ms = service.clock.now_ms()
    precision_ms = config.timer_slot_ms
    earliest_ms = slot_ms(int(min(pending.earliest_ms, now_ms)), precision_ms)
    log = TimerLog(config.mapped_file_size_timer_log, precision_ms, now_ms, earliest_ms)

    async def pieces() -> AsyncGenerator[bytes, None]:
        """The units of the pending timers, of the recalls and of the owed timers, and then the last unit."""
        for agenda in pending.timers.values():
            for block in agenda.blocks():
                yield log.units(_entries(queue, [entry for entry in block if entry[1] not in replaced], precision_ms))
                await trio.lowlevel.checkpoint()
        for block in pending.unread.blocks():
            recalls = [(at_ms + SLOT_MS_MAX, offset) for at_ms, offset in block if _is_recall(queue, offset)]
            # A rolled timer may be due anywhere in the second after its recall, and Apache applies a recall only within its slot.
            in_each_slot = ((at_ms + later_ms, offset) for at_ms, offset in recalls for later_ms in range(0, SLOT_MS_MAX, precision_ms))
            current = [entry for entry in in_each_slot if entry[0] > earliest_ms]
            yield log.units(_entries(queue, current, precision_ms), DELETE | DEFAULT)
            await trio.lowlevel.checkpoint()
        for offset in pending.progress.owed:
            if offset in queue.span():
                yield log.units(_entries(queue, [(now_ms, offset)], precision_ms))
        for phy, size, _ in queue.units(pending.scanned - 1, pending.scanned):
            yield log.last_unit(phy, size)

    async with aclosing(pieces()) as units:
        await write_files(service.store.disk, log, units, pending.scanned)


async def _rolled_by_apache(queue: TimerQueue, pending: Pending, end: int) -> set[int]:
    """The offsets of the pending timers that Apache's broker has replaced by a rolled copy.

    Apache's progress does not name them, and its broker would deliver both the timer and the copy. That broker has read the queue up to
    `end`. trmq's progress covers its own rolls, so this costs nothing once it has passed `end`.
    """
    replaced = set[int]()
    if pending.floor() >= end:
        return replaced
    async for entry in paced(one for block in pending.unread.blocks() for one in block):
        if (copy := queue.message(entry[1])) is not None and TIMER_DEL_UNIQKEY not in copy.properties:
            pending.note_cancel(entry, copy)
    if pending.has_cancels:
        async for _, offset in paced(one for agenda in pending.timers.values() for block in agenda.blocks() for one in block):
            if offset < end and (timer := queue.message(offset)) is not None and pending.is_cancelled(timer):
                replaced.add(offset)
    return replaced


def _entries(queue: TimerQueue, block: list[Entry], precision_ms: int) -> list[WheelEntry]:
    """Look up the records of these entries, which must be of one block. Empty if the lowest one has expired."""
    start = min([offset for _, offset in block], default=-1)
    units = queue.units(start, start + BLOCK)
    if not units:
        return []
    return [(slot_ms(due_ms, precision_ms), units[offset - start][0], units[offset - start][1]) for due_ms, offset in block]


def _is_recall(queue: TimerQueue, offset: int) -> bool:
    """Whether this record is a recall. The record is read only if its unit has no timer code."""
    if (units := queue.units(offset, offset + 1)) and units[0][2] >= CODE_MIN:
        return units[0][2] & KIND_MASK == RECALL
    message = queue.message(offset)
    return message is not None and TIMER_DEL_UNIQKEY in message.properties
