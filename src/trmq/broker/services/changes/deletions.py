"""`DeletionCopy`: carries out the deletions of topics and groups that a broker learns from its log, or from its master's table."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from itertools import islice

import attrs
import trio

from trmq.broker.base.turns import finished
from trmq.broker.services.clients.holds import HoldDriver
from trmq.broker.services.stats import BrokerStats
from trmq.broker.tables import offsets
from trmq.broker.tables.deletion import DeletedTopics, remove_deleted_queues
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offset_keys import of_any
from trmq.broker.tables.offsets import OffsetTable
from trmq.errors import DiskFull
from trmq.log import Store
from trmq.remoting import Connection
from trmq.runtime.signals import paced

DELETIONS_A_STEP = 1_000


@attrs.define(slots=False, eq=False)
class DeletionCopy:
    """Removes the queues, offsets and statistics of deleted topics and groups. `hide` applies purges and expiries to the open queues."""

    _store: Store
    _offsets: OffsetTable
    _deleted: DeletedTopics
    _metadata: Metadata
    _holds: HoldDriver[Connection]
    _stats: BrokerStats
    _hide: Callable[[], Awaitable[None]]
    on_deleted: Callable[[Iterable[str]], None] = lambda names: None
    """Gets the names of deleted topics and groups, in the step that removes their offsets."""
    _former: set[str] = attrs.field(init=False, factory=set)
    """Deleted topics whose queues are not removed yet, for example because no file descriptor was free."""

    async def forget(self, deleted: Mapping[str, int]) -> None:
        """Delete these topics and groups at the given log offsets.

        A later local deletion stays: this broker was the master at that time.

        The consumer offsets leave the disk first, as on the master. Otherwise, after a kill and a promotion, they would skip messages of a
        re-created topic.
        """
        table = self._deleted.table
        store = self._store
        low = self._store.min_phy
        # The deletions that are new to this broker, and that cover a part of its log.
        late = {name: end for name, end in deleted.items() if end > low and end > table.get(name, 0)}
        if late:
            self._offsets.unwritten.update(late)
            try:
                self._metadata.mark(offsets.PATH)
                await self._metadata.saved()
                with suppress(DiskFull):  # `_remove_former` removes the rest
                    await remove_deleted_queues(store, late)
                await self._note_deleted(late)
            finally:  # also on cancellation, or the offsets of a re-created topic would never be written
                self._offsets.unwritten.difference_update(late)
            await self._hide()
        if self._former:
            await self._remove_former()
        self._deleted.expire(store.min_phy)

    async def _remove_former(self) -> None:
        """Remove the queues of noted deletions. The follower builds none of them any more."""
        table = self._deleted.table
        store = self._store
        former = self._former
        self._former = set()
        try:
            await remove_deleted_queues(store, {name: table[name] for name in former & table.keys()})
        except BaseException:
            self._former |= former
            raise

    async def _note_deleted(self, deleted: Mapping[str, int]) -> None:
        """Record deletions in batches. The step that records a deletion also removes its offsets."""
        rest = iter(deleted.items())
        while some := dict(islice(rest, DELETIONS_A_STEP)):
            await trio.lowlevel.checkpoint()
            remove_offsets = await finished(self._offsets.removal(of_any(some)))
            for name, end in some.items():
                self._deleted.heard(name, end, self._store.now_ms())
            # Wake the pulls that are held on the deleted topics.
            for name, queue_id in self._holds.holds.queues_of(some):
                self._holds.arrived(name, queue_id, 0)
            remove_offsets()
            self._former |= some.keys()
            self.on_deleted(some)
            async for name in paced(self._stats.counted_of(some)):
                self._stats.forget(name)
