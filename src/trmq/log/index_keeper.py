"""Decides when queues and key index are written back.

A write-back is due after a configured amount of log or time. A slow one (thousands of queues, the whole hash table of the key index) gets
only a small share of the time, unless a restart would have too much log to parse.
"""

from __future__ import annotations

import trio

from trmq.errors import DiskFull, OffsetOutOfRange
from trmq.log.cleaner import Cleaner
from trmq.log.config import StoreConfig
from trmq.log.durability import Durability
from trmq.watermark import Watermark

SPACE_RETRY_S = 1.0
WRITE_BACK_REST = 10
"""After a write-back, pause for this many times its duration."""


async def keep_indexes(durability: Durability, flushed: Watermark, cleaner: Cleaner) -> None:
    """Write the indexes back from time to time, until cancelled. Raises `DiskFailed`."""
    pause_s = 0.0
    since = durability.indexed  # new log counts from here: records that dispatch has not reached are no reason to write again at once
    while True:
        try:
            await flushed.reach(durability.indexed + 1)
            await _until_due(durability.store.config, flushed, min(since, flushed.value), pause_s)
        except OffsetOutOfRange:  # the log was truncated
            continue
        began, end = trio.current_time(), flushed.value
        if await _write_back(durability, cleaner):
            since = end
        pause_s = (trio.current_time() - began) * WRITE_BACK_REST


async def _until_due(config: StoreConfig, flushed: Watermark, since: int, pause_s: float) -> None:
    began = trio.current_time()
    with trio.move_on_after(pause_s):
        await flushed.reach(since + config.write_back_bytes_max)
    with trio.move_on_at(began + config.write_back_interval_s):
        await flushed.reach(since + config.write_back_bytes)


async def _write_back(durability: Durability, cleaner: Cleaner) -> bool:
    try:
        await durability.checkpoint()
    except DiskFull as error:  # the indexes stay in memory, and the cleaner deals with space
        cleaner.unindexed = durability.indexed, str(error)
        await trio.sleep(SPACE_RETRY_S)
        return False
    cleaner.unindexed = None
    return True
