"""An electable slave whose log began later than its group's copies the older segments, beside its own log. Upholds P-HEAL-2.

The store must be opened again to use them, and then builds its indexes. The group lacks this slave for that time. So that waits for one
of these: the log is small, another slave has all records of this one, this broker is elected, or it is restarted.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from trmq.broker.state.open_store import OpenStore
from trmq.errors import ConnectionLost, DiskFull, RequestTimeout
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.mending.older_segments import OlderSegments
from trmq.remoting import Connection
from trmq.replica.slave_session import CannotFollow
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.replica import ReadLog

logger = logging.getLogger("trmq.replica")

ASK_S = 10.0
SMALL_LOG_BYTES = 256 << 20
"""Recovery reads such a log within a few seconds."""


def older_segments(opened: OpenStore) -> OlderSegments:
    store = opened.store
    return OlderSegments(store.disk, store.config.commit_log_path, store.config.segment_size)


def is_small(opened: OpenStore) -> bool:
    return opened.store.max_phy - (opened.group_file.lacks_from or 0) <= SMALL_LOG_BYTES


async def copy_older_segments(opened: OpenStore, master: Callable[[], Awaitable[Connection]]) -> None:
    """Copy the segments that this log lacks, and mark them as complete. It returns early without room, or without a master that has them.

    `master` gives a connection to a broker that has shown that its log continues this one.
    """
    config = opened.broker.config
    store = opened.store
    older = older_segments(opened)

    async def fetch(offset: int, size: int) -> bytes:
        header = ReadLog(config.broker_cluster_name, config.broker_name, offset, min(size, PIECE_BYTES))
        answer = await (await master()).request(RequestCode.TRMQ_READ_LOG, header, timeout=ASK_S)
        return bytes(answer.body) if answer.code == ResponseCode.SUCCESS else b""

    with suppress(DiskFull, ConnectionLost, RequestTimeout, CannotFollow):
        while (start := opened.group_file.lacks_from) is not None and not older.is_complete:
            if not (missing := older.missing(start, store.min_phy)):
                await older.note_complete()
            elif not _has_room(opened, len(missing) * store.config.segment_size) or not await older.copy(missing[0], fetch):
                return


def _has_room(opened: OpenStore, size: int) -> bool:
    store = opened.store
    total, free = store.disk.space(store.config.commit_log_path)
    return not total or total - free + size < total * min(store.config.disk_force_ratio, store.config.disk_warn_ratio)


def use_older_segments(opened: OpenStore) -> None:
    """End the round, and have the store opened again with the copied segments."""
    logger.warning("this broker has copied the older records of its group, and now opens its message store again to index them")
    opened.broker.rounds.repair()
