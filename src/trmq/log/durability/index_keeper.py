"""The task that writes queues and key index back when `WriteBackSchedule` says so."""

from __future__ import annotations

import trio

from trmq.errors import DiskFull, OffsetOutOfRange
from trmq.log.durability.cleaner import Cleaner
from trmq.log.durability.durability import Durability
from trmq.log.durability.flush_schedule import SPACE_RETRY_S, WriteBackSchedule
from trmq.watermark import Watermark


async def keep_indexes(durability: Durability, flushed: Watermark, cleaner: Cleaner) -> None:
    """Write the indexes back from time to time, until cancelled. Raises `DiskFailed`."""
    schedule = WriteBackSchedule(durability, trio.current_time)
    while True:
        try:
            for offset, deadline in schedule.waits():
                with trio.move_on_at(deadline):
                    await flushed.reach(offset)
        except OffsetOutOfRange:  # the log was truncated
            continue
        schedule.ended(written=await _write_back(durability, cleaner))


async def _write_back(durability: Durability, cleaner: Cleaner) -> bool:
    try:
        await durability.checkpoint()
    except DiskFull as error:  # the indexes stay in memory, and the cleaner deals with space
        cleaner.unindexed = durability.indexed, str(error)
        await trio.sleep(SPACE_RETRY_S)
        return False
    cleaner.unindexed = None
    return True
