"""`FinishedMessages`: tells retention how far a group has finished a queue of a parent topic.

The group's positions are in its lite topics, whose messages are mixed in the queue. So each message is looked up once.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.queue_unit import QueueUnit, unit_at
from trmq.broker.base.reading_rule import must_read
from trmq.broker.tables.deletion import DeletedTopics
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord
from trmq.host import WouldBlock
from trmq.log import Store
from trmq.log.entries import Queue
from trmq.message import LITE_OFFSET, LITE_SINCE, LITE_TOPIC
from trmq.runtime.pacing import Pace

from .index import LiteIndex


class FinishedMessages:
    """Remembers its answers for one round of a master."""

    def __init__(self, store: Store, index: LiteIndex, deleted: DeletedTopics) -> None:
        self._store = store
        self._index = index
        self._deleted = deleted
        self._deletions = -1
        self._finished_below: dict[str, dict[int, int]] = {}
        """By group and `Queue.number`: a queue offset."""

    def forget(self, group: str) -> None:
        """The group may have moved back."""
        self._finished_below.pop(group, None)

    async def first_unfinished(self, group: str, queue: Queue, limit: int) -> int:
        """The offset of the first message that the group has not acknowledged, or that lies at or above the log offset `limit`.

        May raise `Damaged`, or one of `UNUSABLE`.
        """
        if self._deletions != self._deleted.changes:  # a group that was deleted has lost its positions
            self._deletions = self._deleted.changes
            self._finished_below = {}
        known = self._finished_below.setdefault(group, {})
        offset = known.get(queue.number, 0)
        pace = Pace()
        with suppress(CorruptRecord):  # the message stays until its lite topic can be read again
            while (offset := max(offset, queue.index.min_offset)) < queue.index.max_offset:
                unit = await must_read(self._store.disk, partial(unit_at, queue.index, offset), is_patient=False)
                if unit.phy >= limit or not await self._is_finished(group, unit):
                    break
                offset += 1
                if pace.due():
                    await trio.lowlevel.checkpoint()
        known[queue.number] = offset
        return offset

    async def _is_finished(self, group: str, unit: QueueUnit) -> bool:
        record = await must_read(self._store.disk, partial(self._store.record, unit.phy, unit.size), is_patient=False)
        if record is None:  # an operator has given it up
            return True
        message = decode_record(record, check_crc=False)
        while True:
            try:
                return self._has_passed(group, message.topic, message.properties)
            except WouldBlock as blocked:
                over = blocked.over
            await over()

    def _has_passed(self, group: str, topic: str, properties: Mapping[str, str]) -> bool:
        """Whether the group has acknowledged this message, or can never get it."""
        if LITE_SINCE not in properties:
            return True
        name = properties[LITE_TOPIC]
        head = self._index.head(topic, name)
        if head is None or str(head.since) != properties[LITE_SINCE]:  # its lite topic has expired
            return True
        return int(properties[LITE_OFFSET]) < (self._index.position(group, topic, name, head) or 0)
