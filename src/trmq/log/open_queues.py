"""`OpenQueues`: the `Queue` objects of a store.

A queue is opened on first use, so a store with thousands of queues starts as fast as one with a single queue.
"""

from __future__ import annotations

from functools import partial

from trmq.errors import MessageIllegal
from trmq.host import Disk
from trmq.log.base.cold_reads import read_nowait
from trmq.log.consumequeue.queue_table import QueueIndexSet
from trmq.log.entries import Queue
from trmq.message import RETRY_TOPIC_BYTES_MAX


class OpenQueues:
    """Opens, finds and drops the queues that are in use. `indexes` has the files of all queues.

    Invariants:

    * A topic and a queue id have at most one open `Queue`. A second one would give out the same queue offsets again.
    * No two `Queue` objects ever have the same number.
    * A `Queue` that a caller keeps is valid as long as `dropped` is unchanged.
    """

    def __init__(self, disk: Disk, indexes: QueueIndexSet) -> None:
        self._disk = disk
        self._indexes = indexes
        self.by_key: dict[tuple[str, int], Queue] = {}
        """By topic and queue id. Others may read this dictionary, and keep it: it is never replaced."""
        self._opened = 0
        """How many queues were ever opened. It gives each `Queue` its number."""
        self.dropped = 0
        """Grows when a `Queue` may have become invalid, so that callers drop those that they have cached."""

    def find(self, topic: str, queue_id: int) -> Queue | None:
        """The queue, if it has ever held a message. This call never creates one."""
        queue = self.by_key.get((topic, queue_id))
        if queue is None and self._indexes.get(topic, queue_id) is not None:
            queue = self.open(topic, queue_id)
        return queue

    def open(self, topic: str, queue_id: int) -> Queue:
        """Get the queue from memory or from its files. Create it if it has none."""
        queue = self.by_key.get((topic, queue_id))
        if queue is None:
            self._opened += 1
            queue = Queue(topic, queue_id, self._indexes.get_or_create(topic, queue_id), self._opened)
            self.by_key[topic, queue_id] = queue
        return queue

    def open_nowait(self, topic: str, queue_id: int) -> Queue:
        """`open` without waiting for the disk. Raises `WouldBlock`: then ask again."""
        return self.by_key.get((topic, queue_id)) or read_nowait(self._disk, partial(self.open, topic, queue_id))

    def open_for_append(self, topic: str, queue_id: int) -> Queue:
        """Open a queue for its first append. Raises `MessageIllegal` or `WouldBlock`.

        Topic and queue id become names of folders, so they are checked here, once per queue.
        """
        size = len(topic.encode())
        if not 0 < size <= RETRY_TOPIC_BYTES_MAX or "/" in topic or topic in (".", ".."):
            raise MessageIllegal(f"topic {topic[:80]!r} cannot be stored: 1 to {RETRY_TOPIC_BYTES_MAX} bytes without '/' are allowed")
        if queue_id < 0:
            raise MessageIllegal(f"queue id {queue_id} is negative")
        return self.open_nowait(topic, queue_id)

    def drop(self, keys: list[tuple[str, int]]) -> list[Queue]:
        """Forget the `Queue` objects with these keys, and return those that were open. Their files are not touched."""
        self.dropped += 1
        return [self.by_key.pop(key) for key in keys if key in self.by_key]

    def drop_topic(self, topic: str) -> list[Queue]:
        """`drop` all queues of a topic."""
        return self.drop([key for key in self.by_key if key[0] == topic])
