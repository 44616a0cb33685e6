"""`ResentCopies`: finds the copies of dead letters at brokers without a key index, by reading the queues that may have them."""

from __future__ import annotations

import logging

from trmq.client.core.calls import PassedOver
from trmq.client.core.instance import Instance
from trmq.client.fetch.pull_source import plain_pull, read_at
from trmq.client.values.messages import Received
from trmq.message import DEAD_LETTER_ID, MessageQueue
from trmq.wire.codes import RequestCode

from .results import QueueStats

logger = logging.getLogger("trmq.client")

PAGE = 32
CLOCK_SKEW_MS = 10 * 60_000
"""A copy is younger than its dead letter, but another broker's clock may have dated it."""
MANY = 100_000
SLOW = "without a key index, %d messages of %s are read to find earlier resends: set messageIndexEnable=true, or skip this with --again"


class ResentCopies:
    """Searches queues for the copies of dead letters. It reads each message once, however many dead letters are asked for."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._read: dict[MessageQueue, range] = {}
        self._found: set[tuple[MessageQueue, str]] = set()

    async def has_copy(self, stats: QueueStats, dead_letter_id: str, died_ms: int) -> bool:
        """Whether the queue has a copy of this dead letter, which died at `died_ms`. Raises `TrmqError`."""
        queue = stats.queue
        if stats.min_offset < stats.max_offset and (queue, dead_letter_id) not in self._found:
            fields = plain_pull(queue, 0, 1) | {"timestamp": str(max(0, died_ms - CLOCK_SKEW_MS))}
            start = await self._instance.ask_queue_offset(queue, RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, **fields)
            read = self._read.get(queue, range(start, start))
            await self._search(queue, max(start, stats.min_offset), read.start)
            await self._search(queue, max(read.stop, stats.min_offset), stats.max_offset)
            self._read[queue] = range(min(start, read.start), stats.max_offset)
        return (queue, dead_letter_id) in self._found

    async def _search(self, queue: MessageQueue, offset: int, end: int) -> None:
        if end - offset > MANY:
            logger.warning(SLOW, end - offset, queue.topic)
        while offset < end:
            try:
                page = await read_at(self._instance, queue, Received, offset, min(PAGE, end - offset))
            except PassedOver as passed:
                offset = max(offset + 1, passed.next_offset)
                continue
            self._found.update((queue, id) for message in page if (id := message.properties.get(DEAD_LETTER_ID)))
            offset = page[-1].offset + 1 if page else offset + 1  # a damaged record
