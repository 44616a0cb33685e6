"""When queues and key index are written back.

At least once per so much log, but where that takes long (thousands of queues, the whole hash table of the key index) only for a small
share of the time, until there is too much to be parsed again by a restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from trmq.errors import DiskFull

if TYPE_CHECKING:
    from trmq.log.service import StoreService

SPACE_RETRY_S = 1.0
WRITE_BACK_REST = 10
"""How many times as long as the indexes take to be written back they then rest."""


async def keep_indexes(service: StoreService) -> None:
    """Write the indexes back now and then, until cancelled. Raises `DiskFailed`."""
    config, flushed = service.config, service.flushed
    rest_s = 0.0
    since = service.indexed  # new log counts from here: what dispatch has not reached is no reason to write again at once
    while True:
        await flushed.reach(service.indexed + 1)
        began = trio.current_time()
        with trio.move_on_after(rest_s):
            await flushed.reach(since + config.write_back_bytes_max)
        with trio.move_on_at(began + config.write_back_interval_s):
            await flushed.reach(since + config.write_back_bytes)
        began, end = trio.current_time(), flushed.value
        try:
            await service.checkpoint_now()
        except DiskFull as error:  # everything stays in memory; space is the cleaner's business
            service.cleaner.unindexed = service.indexed, str(error)
            await trio.sleep(SPACE_RETRY_S)
        else:
            service.cleaner.unindexed = None
            since = end
        rest_s = (trio.current_time() - began) * WRITE_BACK_REST
