"""Frees room for the offsets of new groups when the offset table is full.

Offsets of unused groups pile up over the years. Most point to expired messages, so the group would continue at the start of each queue. It
does the same if just one of its offsets for the topic remains. So the others are removed, unless the group has members or has consumed a
message of the topic that has not expired.
"""

from __future__ import annotations

import logging
from collections.abc import Container

import trio

from trmq.broker.base.turns import finished
from trmq.log import Store

from .offsets import OffsetTable

logger = logging.getLogger("trmq.broker")

PAUSE_S = 60.0
"""The pause between two scans of the table."""


async def make_room(offsets: OffsetTable, store: Store, active_groups: Container[str]) -> None:
    """Scan the table once, then pause. No other scan starts until this returns."""
    try:
        forgotten = await finished(offsets.forget_expired(store.indexes.begin_of, active_groups))
        if forgotten:
            logger.info("%d consumer offsets were forgotten: their messages have expired", forgotten)
        await trio.sleep(PAUSE_S)
    finally:
        offsets.may_make_room = True
