"""`KernelWriter`: tells the kernel where its records go, and appends them. Sends, commits and timers that are due all take this way."""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import TYPE_CHECKING, NamedTuple

from trmq.broker.services.stats import BrokerStats
from trmq.broker.tables.attributes import BATCH_QUEUES, QUEUE_TYPE, is_compacted
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.topics import TopicTable
from trmq.errors import LogError
from trmq.host import WouldBlock
from trmq.log import Queue, Store
from trmq.log.base.index_files import UNIT_SIZE
from trmq.message import WRITE
from trmq.wire.limits import SEND_RATE

if TYPE_CHECKING:
    from trmq._kernel import Records, Stamp, Target


class PlainTopic(NamedTuple):
    """What the kernel needs to know of a topic that takes any message as it is."""

    write_queues: int
    read_queues: int
    deleted_below: int
    """The log offset of the topic's last deletion. That may have been lowered since, and then Python only gets more messages than it
    must."""
    is_batch_topic: bool


class PlainTopics(dict[str, PlainTopic | None]):
    """A cache of the plain topics, filled on lookup. Any other name gives None, and is not kept, because clients can invent names."""

    def __init__(self, topics: TopicTable, deleted: DeletedTopics, not_sendable: Container[str]) -> None:
        self._topics = topics
        self._deleted = deleted
        self._not_sendable = not_sendable

    def __missing__(self, topic: str) -> PlainTopic | None:
        config = self._topics.table.get(topic)
        if config is None or not config.perm & WRITE or config.topic_filter_type == "MULTI_TAG":
            return None
        # The kernel does not count sends against a rate limit.
        if SEND_RATE in config.attributes:
            return None
        if topic[:1] == "%" or topic in self._topics.mappings or topic in self._not_sendable or is_compacted(config):
            return None
        deleted_below = self._deleted.table.get(topic, 0)
        is_batch_topic = config.attributes.get(QUEUE_TYPE) == BATCH_QUEUES
        found = self[topic] = PlainTopic(config.write_queue_nums, config.read_queue_nums, deleted_below, is_batch_topic)
        return found


class KernelWriter:
    """Connects the kernel to the store for one round.

    `stamp` returns what the broker adds to messages under the store's present configuration.
    """

    def __init__(
        self,
        store: Store,
        stats: BrokerStats,
        topics: TopicTable,
        deleted: DeletedTopics,
        not_sendable: Container[str],
        stamp: Callable[[], Stamp],
    ) -> None:
        self._store = store
        self._stats = stats
        self._topics = topics
        self._deleted = deleted
        self._new_stamp = stamp
        self._stamp = stamp()
        self._config = store.config
        self._plain = PlainTopics(topics, deleted, not_sendable)
        self._topics_version = topics.version
        self._deletions = deleted.changes

    def target(self) -> Target[Queue] | None:
        """Describe where and how the kernel must encode the next records.

        The result is valid until the next append or change of a table. It is None while the store takes no records: a Python handler then
        words the reason.
        """
        store = self._store
        try:
            store_ms = store.group_ms()
        except (LogError, WouldBlock):
            return None
        if store.config is not self._config:
            self._config = store.config
            self._stamp = self._new_stamp()
        if self._topics.version is not self._topics_version or self._deleted.changes != self._deletions:
            self._topics_version = self._topics.version
            self._deletions = self._deleted.changes
            self._plain.clear()
        return self._stamp, store.log.next_phy, store.log.room, store_ms, self._plain, store.opened_queue

    def append(self, encoded: Records[Queue]) -> None:
        """Add the kernel's records to the log's next write, and count them. `encoded` must have at least one record."""
        records, checks, units, keys, ends, sizes = encoded
        self._store.append_run(records, checks, units, keys, ends)
        stats = self._stats
        stats.kernel_puts += len(checks)
        for number, (queue, _, _, _, some) in enumerate(units):  # `zip` is slow with a keyword
            stats.put(queue.topic, len(some) // UNIT_SIZE, sizes[number])
