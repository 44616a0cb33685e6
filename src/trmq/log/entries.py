"""The entries that an append prepares for dispatch, and their queues."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import TypeAlias

from trmq.log.dispatch import TIMED_TOPICS
from trmq.log.key_index import Indexed
from trmq.log.queue_index import QueueIndex


class Queue:
    """A queue in use: its index, and the offset the next append gets."""

    __slots__ = ("committed_next", "index", "next_offset", "number", "queue_id", "timed", "topic", "topic_bytes", "topic_field")

    def __init__(self, topic: str, queue_id: int, index: QueueIndex, number: int) -> None:
        self.topic = topic
        self.queue_id = queue_id
        self.index = index
        self.timed = topic in TIMED_TOPICS
        self.number = number
        """Unique among all queues that this store has opened. A topic that is deleted and created again gets new numbers."""
        self.next_offset = index.max_offset
        self.committed_next = self.next_offset
        self.topic_bytes = topic.encode()
        self.topic_field = bytes((len(self.topic_bytes) & 0xFF,)) + self.topic_bytes


DISPATCHED_AT_ONCE = 1_000
"""Entries per dispatch step. They take a few milliseconds."""
Entry: TypeAlias = tuple[int, Queue | None, int, int, bytes, Sequence[Indexed]]
"""One record or batch for dispatch: end (exclusive), queue (None: no units), queue offset, log offset, units, key index entries."""


def without(queues: set[Queue], entries: Iterable[Entry]) -> list[Entry]:
    """Copy the entries, with None in place of these deleted queues."""
    return [(entry[0], None, *entry[2:]) if entry[1] in queues else entry for entry in entries]


def take_ready(waiting: deque[Entry], offset: int, count_max: int) -> tuple[list[Entry], int]:
    """Take at most `count_max` entries that end at or below `offset`. Also returns the offset below which no entry is left."""
    ready: list[Entry] = []
    while waiting and waiting[0][0] <= offset:
        if len(ready) == count_max:
            return ready, ready[-1][0]
        ready.append(waiting.popleft())
    return ready, offset
