"""Finds the topics that were deleted in a store of format 1, which notes no deletion.

Their records are still in the log, and a slave still has their queues. So a rebuild or a promotion would bring them back. A topic counts
as deleted if the table lacks it and has changed after the topic's last message.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from trmq.log import Store
from trmq.log.base.damage import Damaged
from trmq.log.commitlog.scan import Scan
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps
from trmq.wire.names import is_system_topic

from .topics import TopicTable

logger = logging.getLogger("trmq.broker")


def unnoted_deletions(store: Store, topics: TopicTable, is_stopping: Callable[[], bool]) -> Steps[list[str] | None]:
    """Reads the whole log. Returns None if the broker stops before its end."""
    if not topics.version.counter:  # a slave that has never copied its master's table
        return []
    logger.info(
        "this data directory has format 1, from an earlier release: its log of %d MB is read once, to find deleted topics",
        (store.max_phy - store.min_phy) >> 20,
    )
    last_ms: dict[str, int] = {}
    pace = Pace()
    scan = Scan(store.log, store.min_phy, checksum_position=0, check_body=False)
    with suppress(Damaged):
        for record in scan:
            if record.topic not in topics:
                last_ms[record.topic] = max(record.store_ms, last_ms.get(record.topic, 0))
            if pace.due():
                yield
                if is_stopping():
                    return None
    # Any topic may have later messages behind the damage.
    if scan.end < store.max_phy:
        logger.warning(
            "the log is damaged at offset %d, so the search for deleted topics is skipped: topics that were deleted before the upgrade "
            "may reappear after a rebuild or a promotion; if so, delete them again",
            scan.end,
        )
        return []
    return sorted(topic for topic, ms in last_ms.items() if ms < topics.version.timestamp and not is_system_topic(topic))
