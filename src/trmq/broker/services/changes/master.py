"""`MasterChanges`: what the masters of all modes share. They write changes and locks into the log, and tell their slaves."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import NamedTuple

import trio

from trmq.broker.base.commit.batcher import WriteBatcher
from trmq.broker.services.cluster.replication import Replication
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.locks import QueueLocks
from trmq.broker.tables.log import lock_journal
from trmq.broker.tables.log.change_writer import ChangeWriter, Leadership
from trmq.broker.tables.log.changes import LOCK_QUEUE, log_topic
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.table import Tables
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log import StoreService
from trmq.message import MessageQueue

from .base import Changes
from .notices import SlaveNotices

WRITE_S = 0.25
"""How long a notice to the slaves waits for the records of its changes. After that, the slaves copy the whole table instead."""


class MasterParts(NamedTuple):
    """The parts of one round that a master's changes need."""

    config: Callable[[], BrokerConfig]
    service: StoreService
    batcher: WriteBatcher
    replication: Replication
    tables: Tables
    deleted: DeletedTopics
    metadata: Metadata
    locks: QueueLocks


class MasterChanges(Changes):
    """Owns the writer of the changes, the journal of the locks and the notices to the slaves, for one round of a master.

    `parts.locks` must be empty, and unused until `start` has returned.
    """

    def __init__(self, parts: MasterParts, leadership: Leadership) -> None:
        super().__init__(parts.tables, parts.deleted, parts.metadata)
        topic = log_topic(parts.config())
        self._config = parts.config
        self._store = parts.service.store
        self._replication = parts.replication
        self._leadership = leadership
        self._may_write = False
        self.writer = ChangeWriter(topic, parts.service, parts.batcher, leadership, parts.tables, parts.deleted)
        self.journal = lock_journal.LockJournal(topic, parts.service, parts.batcher, leadership, parts.locks)
        self.notices = SlaveNotices(self._store, parts.replication, self._recorded_below)

    async def start(self, nursery: trio.Nursery, *, is_in_group: bool, may_write: bool = True) -> None:
        """Start the round's tasks. A broker that never had a slave writes only its locks until `slave_joined` is called."""
        self._may_write = may_write
        if may_write:
            await nursery.start(self.writer.run, is_in_group)
        await self.journal.take_over()
        nursery.start_soon(self.journal.run)
        nursery.start_soon(self.notices.run)

    def arrived(self, queue_id: int, max_offset: int) -> None:
        """Call this when the store has dispatched records of the member topic."""
        if queue_id == LOCK_QUEUE:
            self.journal.dispatched.advance(max_offset)
        else:
            self.writer.arrived(max_offset)

    async def write(self) -> str | None:
        return await self.writer.write()

    @property
    def is_overrun(self) -> bool:
        return self.writer.is_overrun

    @property
    def records_locks(self) -> bool:
        return self._may_write

    async def locks_released(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        """Record that the client has released these locks.

        Nothing waits for the slaves. If the record is lost, the lock only lasts until it expires.
        """
        with trio.move_on_after(self._lock_wait_s), suppress(RemoteProtocolError):
            await self.journal.released(group, client, queues)

    @property
    def _lock_wait_s(self) -> float:
        return self._config().slave_timeout / 1000

    async def _recorded_below(self, path: str) -> int | None:
        """Write the due records, and return the log offset below which the log has all changes of the table at `path`.

        None if the log does not have them all in time, or the table has no records. The slaves must then copy the table.
        """
        table = self._tables.by_path.get(path)  # the deletions have no table of their own
        has_records = (table is None or table.kinds) and self.writer.has_begun
        if has_records and self._leadership.refusal() is None:
            # A copy of progress would wait for the log too, and only give a slow master more work.
            with trio.move_on_after(inf if table is not None and table.is_progress else WRITE_S):
                if await self._publish() is None and not self.writer.has_gap:
                    return self.writer.end
        return None

    async def _publish(self) -> str | None:
        """Write the changes so far, so that the slaves can apply them. Returns why that failed, or None."""
        return await self.write()
