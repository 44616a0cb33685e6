"""`Snapshots`: writes all leases to the journal again from time to time, so that the next master need not read the older records.

The queue offset at which the last complete snapshot begins is stored as the consumer offset of the group `READER`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices
from trmq.errors import OffsetOutOfRange
from trmq.host import WouldBlock
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.runtime.signals import Broadcast

from .journal import QUEUE_ID, READER, UNWRITABLE, restated
from .journal_writer import JournalWriter
from .progress import MOVED_BACK, Progress
from .states import NextSnapshot, PopStates

SNAPSHOT_S = 10.0
"""A snapshot follows a change after this time. Each lease adds a millisecond."""
SNAPSHOT_RECORDS = 20_000
"""A snapshot comes sooner after so many records of the journal. Each lease and each `Progress` adds one."""
RENEW_S = 5.0
"""How long a round of retention waits for a snapshot, and then for its flush."""

# The limits of one step: so many `Progress`, or so many spans of one.
STATES_A_STEP = 64
SPANS_A_STEP = 16


class Snapshots:
    """The master's task that takes the snapshots. It calls `on_written` when it has appended all spans of one.

    Invariant: the offset of `READER` moves only to the start of a snapshot that is complete and has no gap.
    """

    def __init__(
        self, broker: BrokerServices, states: PopStates, writer: JournalWriter, due: NextSnapshot, on_written: Callable[[], None]
    ) -> None:
        self._store = broker.store
        self._offsets = broker.offsets
        self._batcher = broker.batcher
        self._states = states
        self._writer = writer
        self._due = due
        self._on_written = on_written
        self._service = broker.store_service
        self._ended = Broadcast()
        """Notified after each attempt."""
        self._refusals = 0
        """How many attempts could not be written, as on a disk without any room."""

    def count_from(self, journal_end: int) -> None:
        """Count the records for the first snapshot of a round from this queue offset."""
        self._due.urgent_at = journal_end + SNAPSHOT_RECORDS

    def hurry(self) -> None:
        """Let the next snapshot skip its pause."""
        self._due.urgent.set()

    async def renew_below(self, end: int) -> bool:
        """Replace the last snapshot if it begins below log offset `end`. Returns whether retention may delete that part of the log.

        It also may if no snapshot can be written. Only a deletion can then make room, and lost leases cost only repeats.
        """
        if not self._states.table:
            return True
        refusals = self._refusals
        with trio.move_on_after(RENEW_S) as waited:
            while self._refusals == refusals and await must_read(self._store.disk, partial(self._begins_below, end)):
                self._due.wanted.set()
                self.hurry()
                await self._ended.wait()
        if waited.cancelled_caught:
            return False
        # This wait has a limit too, because the flush may need free space. And a new role may truncate the log meanwhile.
        with trio.move_on_after(RENEW_S), suppress(OffsetOutOfRange):
            written = self._store.max_phy
            self._service.request_flush(written)
            await self._service.flushed.reach(written)
        return True

    def _begins_below(self, end: int) -> bool:
        """Whether the next reader of the journal needs a record below log offset `end`."""
        topic = self._writer.journal.topic
        start = self._offsets.query(READER, topic, QUEUE_ID) or 0
        queue = self._store.queue(topic, QUEUE_ID)
        if queue is None or start >= queue.max_offset:
            return False
        first = queue.unit(start)
        return first is None or first[0] < end

    async def run(self) -> None:
        """Take a snapshot some time after each change, and move the offset of `READER` to its start. Never returns."""
        due = self._due
        table = self._states.table
        while True:
            await due.wanted.wait()
            with trio.move_on_after(SNAPSHOT_S + table.leased / 1000):
                await due.urgent.wait()
            due.wanted.clear()
            journal = self._writer.journal
            start = journal.end
            gaps_before = journal.gaps
            due.urgent_at = start + SNAPSHOT_RECORDS + table.leased + len(table)
            due.urgent.clear()
            try:
                await self._write_all()
            except (WouldBlock, *UNWRITABLE) as error:
                # The log is blocked, or the disk is full. Begin again after a pause.
                self._batcher.commit_soon()
                if not isinstance(error, WouldBlock):
                    self._refusals += 1
                    self._ended.notify_all()
                await trio.sleep(SPACE_RETRY_S)
                due.wanted.set()
                continue
            # Records are missing, so `start` may be wrong. Readers keep the former start until another snapshot is complete.
            if journal.gaps:
                due.wanted.set()
            else:
                self._offsets.commit(READER, journal.topic, QUEUE_ID, start)
                self._states.forget_spans_before(start)
            # This snapshot has made up for the earlier gaps, but not for those that arose while it was written.
            journal.gaps -= gaps_before
            self._ended.notify_all()

    async def _write_all(self) -> None:
        """Write all leases to the journal again, in steps. Raises `WouldBlock`, or one of `UNWRITABLE`.

        A `Progress` without leases is dropped if it was not used since the last snapshot, which has its offset.
        """
        states = self._states
        for number, progress in enumerate(list(states.table.values()), 1):
            if number % STATES_A_STEP == 0:
                await self._end_step()
            if not states.is_current(progress):
                continue
            if progress.used or progress.leases:
                await self._write(progress)
            else:
                states.drop_unused(progress)
        self._on_written()
        await self._end_step()
        self._writer.journal.notice_refusals()

    async def _write(self, progress: Progress) -> None:
        """Append the spans that state all leases of one `Progress`."""
        queue = self._store.queue(progress.place.topic, progress.place.queue_id)
        if queue is not None:
            self._states.finish_below(progress, queue.min_offset)
        progress.used = False
        # Ask for one more snapshot, which drops this `Progress` if it stays unused.
        if not progress.leases:
            self._due.wanted.set()
        for number, span in enumerate(restated(progress, trio.current_time), 1):
            # The `Progress` was dropped or moved back during a commit. Its other spans would state what is no longer true.
            if self._states.table.get(progress.place) is not progress or progress.committed == MOVED_BACK:
                break
            self._writer.journal.append([span])
            if number % SPANS_A_STEP == 0:
                await self._end_step()

    async def _end_step(self) -> None:
        """Commit the appended records, and let other tasks run."""
        await self._batcher.commit()
        await trio.lowlevel.checkpoint()
