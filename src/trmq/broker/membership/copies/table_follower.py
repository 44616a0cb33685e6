"""`TableFollower`: keeps a slave's tables equal to its master's.

When a link begins, the slave fetches a *snapshot* of each table. From then on it applies the records of changes in its copy of the log. The
master also sends a *notice* when a table has changed. A table is fetched again only when the log does not bring its change:

    the master is Apache's, or of an earlier release    at each notice, and at an interval
    the table has no records (`divergences`)            the same
    the master's disk has refused the record            at the notice, which says so
    the slave's log lags                                after `LAG_S`, so that a revoked right does not wait for a backlog of messages
    clients have committed at the slave                 its offsets, at each notice and at an interval

**A table that awaits its snapshot holds the records back** (`_holds`). Otherwise a slave that catches up would replay a deleted user or an
old password, and a snapshot could replace a newer record. Upholds P-META-1 and P-META-2.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from math import inf

import attrs
import trio

from trmq.broker.base.turns import finished
from trmq.broker.features.feature import FEW_RECORDS, HEAD_START_S
from trmq.broker.services.access import users
from trmq.broker.tables import deletion, groups, offsets, topics
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.table import Table, Tables
from trmq.errors import ConnectionLost, DiskFailed, RemoteProtocolError, TrmqError
from trmq.remoting import Answer, Job
from trmq.replica.slave import Slave
from trmq.runtime.signals import Broadcast, Signal
from trmq.runtime.watermark import Watermark
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.replica import MetadataChanged

from .progress_copy import ProgressCopy
from .table_source import TableSource, offset_in
from .topic_copy import TopicCopy

logger = logging.getLogger("trmq.replica")

APACHE_PERIOD_S = 10.0
"""The interval at which the tables of an Apache master are copied."""
PERIOD_S = 60.0
"""The same for a trmq master, for the tables whose changes its log does not bring."""
LAG_S = 0.25
"""How long a slave waits for the record of a change after its notice. Then it copies the table instead."""
RETRY_S = 5.0
"""The pause after a copy has failed, and before the slave reopens a closed connection for notices."""


@attrs.define
class _Attempt:
    """One attempt to bring a table up to date."""

    done: trio.Event = attrs.Factory(trio.Event)
    has_succeeded: bool = False


@attrs.define
class _Followed:
    """The state of one table that the slave follows."""

    table: Table
    needs_copy: bool = False
    """The next attempt must fetch a snapshot. Otherwise it first waits for the records."""
    recorded_below: int = 0
    """The master's last notice said that the records below this log offset have its changes."""
    due: Signal = attrs.Factory(Signal)
    """Set to begin the next attempt."""
    next_attempt: _Attempt = attrs.Factory(_Attempt)
    """The attempt that begins next. A notice waits for it, because a running attempt may miss the change."""
    attempt_ended: Broadcast = attrs.Factory(Broadcast)
    scope: trio.CancelScope | None = None
    """The cancel scope of the running or the last attempt."""
    is_copying: bool = False

    def copy_anew(self) -> None:
        """Ask for a new snapshot. For a table of progress, cancel the running attempt: its snapshot may no longer be true."""
        if self.scope is not None and self.table.is_progress:
            self.scope.cancel()
        self.needs_copy = True
        self.due.set()


@attrs.define(slots=False, eq=False)
class TableFollower:
    """Follows the master's tables during one round as a slave. Its tasks are `apply_records` and `run`, which fetches the snapshots.

    `applicable_end` gives the log offset below which records may be applied. `on_copied` gets the path of each table that was copied.
    `entry_count` gives the size of the tables that can be large. `is_new` says whether this store has yet to get its first tables.
    """

    _tables: Tables
    _metadata: Metadata
    _reader: ChangeReader
    _slave: Slave
    _source: TableSource
    _topics: TopicCopy
    _progress: ProgressCopy
    _applicable_end: Callable[[], int]
    _entry_count: Callable[[], int]
    _on_copied: Callable[[str], Awaitable[None]]
    _is_new: Callable[[], bool]

    def __attrs_post_init__(self) -> None:
        self._followed = {table.path: _Followed(table) for table in self._tables if table.copied_by is not None}
        self._holds: dict[str, int] = {}
        """The path of a table -> the log offset from which records wait for its snapshot."""
        self._turn = trio.Lock()
        """Held while records or a snapshot change the tables."""
        self.arrival = Signal()
        """Set it when there may be records to apply."""
        self._applied = Watermark()
        """The log offset below which the records are applied."""
        self.lacking = set(self._followed)
        """The tables without a snapshot of the present or the last link."""
        self.has_copied_all = False
        """Each table has had a snapshot in this round."""
        self._linked_at = -inf
        # The saved users and rights may come from a snapshot that is newer than this log. Old records must not replace them.
        self._hold(table for table in self._tables if table.decides_access)

    @property
    def has_large_tables(self) -> bool:
        """Whether the tables are so large that work on them would delay a new master's first acks. False under an Apache master."""
        return self._entry_count() > FEW_RECORDS and not self._source.is_apache

    # --- links and notices

    def master_found(self) -> None:
        """Hold the records back until the new master's snapshots have come. Call this before the first record of a link is copied."""
        self._holds.clear()
        self.lacking = set(self._followed)
        if self._source.master and not self._source.is_apache:
            self._hold(self._tables)
        self.arrival.set()

    def link_began(self) -> None:
        self._linked_at = trio.current_time()
        self._progress.link_began()
        self.copy_all()

    def link_ended(self) -> None:
        self._progress.link_ended()
        self._source.link_ended()
        self.arrival.set()  # records may wait for a snapshot, which cannot come now

    def copy_all(self) -> None:
        """Ask for a new snapshot of each table."""
        for followed in self._followed.values():
            followed.recorded_below = 0
            followed.copy_anew()

    def deleted(self, names: Iterable[str]) -> None:
        """Note that these topics and groups were deleted, and have lost their offsets.

        They may exist again, and a snapshot of the offsets may be older or newer than the deletion. So the offsets are fetched again if a
        copy is under way, or if the master does not record all changes.
        """
        names = [name for name in names if not name.startswith(deletion.HIDING)]
        self._progress.deleted(names)
        is_copying = any(self._followed[path].is_copying for path in (topics.PATH, offsets.PATH))
        if names and (is_copying or not self._source.records_all):
            self._followed[offsets.PATH].copy_anew()

    def notified(self, command: Command, notice: MetadataChanged, is_from_master: bool) -> Answer:
        """Handle a notice that a table has changed.

        Unless the notice is one-way, its sender waits, and the answer comes when this slave has saved the change.
        """
        path = topics.PATH if notice.path == deletion.PATH else notice.path  # the topic table carries the deletions of topics and of groups
        if (followed := self._followed.get(path)) is None:  # a table that this broker cannot use, or one that travels with another
            return None if command.is_oneway else encode_response(command, ResponseCode.SYSTEM_ERROR)
        # The log has no record of this change. Or a replaced master has sent the notice, and its log offset means nothing here.
        if notice.recorded_below is None or not is_from_master:
            followed.needs_copy = True
        else:
            followed.recorded_below = notice.recorded_below
        followed.due.set()
        return None if command.is_oneway else Job(partial(self._have_saved, command, notice.path, followed.next_attempt))

    async def _have_saved(self, command: Command, path: str, attempt: _Attempt) -> bytes:
        """Wait for the attempt and for the table's file, and return the answer to the notice.

        Without a link, do not wait for the attempt.
        """
        if self._slave.master is not None:
            await attempt.done.wait()
        if attempt.has_succeeded:
            self._tables.mark_unsaved(path)
            if not self._metadata.is_saved(path):
                await self._metadata.confirmed()
        return encode_response(command, ResponseCode.SUCCESS if attempt.has_succeeded else ResponseCode.SYSTEM_ERROR)

    # --- records

    def _hold(self, tables: Iterable[Table]) -> None:
        """Apply no further record until each of these tables is released."""
        self._holds |= {table.path: 0 for table in tables if table.path in self._followed}

    async def apply_records(self) -> None:
        """Apply the records of changes as they arrive in the log. Never returns."""
        while True:
            await self.arrival.wait()
            async with self._turn:
                await self._apply()

    async def _apply(self) -> None:
        """Apply the records that may be applied now, up to the lowest of `_holds`. The caller holds `_turn`."""
        reader = self._reader
        end = self._applicable_end()
        is_linked = self._slave.master is not None
        # An Apache master ignores the records of earlier masters, so only its tables count. Skip the records.
        if is_linked and self._source.is_apache:
            if end > reader.position:
                reader.move_to(end)
        else:
            # The master is gone, so its snapshots may never come. The log has reached the end that the master had at the join, so the
            # records lead to the present rights. Only a copy that is under way still holds them back.
            if not is_linked and end >= self._source.end_at_join:
                self._holds = {path: below for path, below in self._holds.items() if self._followed[path].is_copying}
            end = min([end, *self._holds.values()])
            await reader.apply(end, self._topics.forget)
            self._progress.records_applied(reader.applied_end)
        self._applied.advance(end)

    def _release(self, path: str) -> None:
        """Stop holding records back for this table."""
        self._holds.pop(path, None)
        self.arrival.set()

    async def _records_applied(self, end: int) -> None:
        """Return when the tables have the records below this log offset."""
        if self._applied.value < end:
            await self._slave.reached(end, self._applicable_end)
            self.arrival.set()
            await self._applied.reach(end)

    # --- snapshots

    async def run(self) -> None:
        """Keep each table up to date, in a task of its own. Never returns."""
        async with trio.open_nursery() as nursery:
            for followed in self._followed.values():
                nursery.start_soon(self._follow, followed)

    async def _follow(self, followed: _Followed) -> None:
        """Make an attempt to bring one table up to date whenever that is due. A failed copy is repeated. Never returns."""
        table = followed.table
        while True:
            await self._until_due(followed)
            attempt = followed.next_attempt
            followed.next_attempt = _Attempt()
            link = self._source.link
            try:
                if self._slave.master is not None and self._source.master:
                    with trio.CancelScope() as followed.scope:
                        await self._bring_up_to_date(followed)
                        attempt.has_succeeded = True
            except DiskFailed:
                raise
            except (TrmqError, OSError) as error:
                logger.info("%s was not copied from %s, and this slave will try again: %s", table.path, self._source.master, error)
                followed.needs_copy = True
                # One table that cannot be copied must not keep the records from all others. But a table of access rights still holds all
                # records back, because an old record could give a revoked right back.
                if link == self._source.link and not table.decides_access:
                    self._release(table.path)
            followed.is_copying = False
            attempt.done.set()
            followed.attempt_ended.notify_all()
            self.arrival.set()

    async def _until_due(self, followed: _Followed) -> None:
        """Wait for a notice or for the end of the interval, and decide whether the next attempt needs a snapshot."""
        period_s = APACHE_PERIOD_S if self._source.is_apache else PERIOD_S
        with trio.move_on_after(RETRY_S if followed.needs_copy else period_s) as waiting:
            await followed.due.wait()
        has_records = self._source.records_all and bool(followed.table.kinds)
        followed.needs_copy |= waiting.cancelled_caught and not has_records
        followed.needs_copy |= followed.table.path == offsets.PATH and self._progress.has_own_commits

    async def _bring_up_to_date(self, followed: _Followed) -> None:
        """Wait for the records that the last notice has named, or else copy the table. Raises `TrmqError`."""
        table = followed.table
        if not followed.needs_copy:
            # A table of progress waits without a limit, because its snapshot would have to wait for the log too.
            with trio.move_on_after(inf if table.is_progress else LAG_S):
                await self._records_applied(followed.recorded_below)
                return
        followed.needs_copy = False
        followed.is_copying = True
        link = self._source.link
        # The master may be newly elected. Encoding large tables now would delay its first acks.
        if self.has_large_tables and not table.is_own:
            await trio.sleep_until(self._linked_at + HEAD_START_S)
        # With its first topics, a new slave begins to serve consumers. It must know by then which groups are paused or forbidden.
        if table.path == topics.PATH and self._is_new():
            await self._until_copied(groups.PATH, link)
        await self.copy_table(table.path)
        self._require(link)
        self.lacking.discard(table.path)
        self.has_copied_all |= not self.lacking
        self._release(table.path)
        await self._on_copied(table.path)

    async def _until_copied(self, path: str, link: int) -> None:
        """Wait until the task of this table has copied it. Raises `ConnectionLost` if the link ends before."""
        while path in self.lacking:
            await self._followed[path].attempt_ended.wait()
            self._require(link)

    def _require(self, link: int) -> None:
        """Raises `ConnectionLost` if this link has ended."""
        if link != self._source.link:
            raise ConnectionLost("the replication connection to the master has ended", definite=True)

    async def copy_table(self, path: str) -> None:
        """Replace a table by its master's, and tell the reader which records that snapshot covers. Raises `TrmqError`."""
        table = self._tables.by_path[path]
        link = self._source.link
        below = self._source.known_end
        if table.is_progress:
            below = min(below, await self._copy_progress(path))
        else:
            async with self._turn:
                below = max(below, await self._copy_settings(table))
        # If the link has ended meanwhile, another master may continue the log from there.
        self._reader.copied_below[path] = below if link == self._source.link else min(below, self._source.end_of_last_link)

    async def _copy_settings(self, table: Table) -> int:
        """Copy a table that is no table of progress. Returns the log offset that the master names with it, or 0.

        The topics also carry the deletions, so `TopicCopy` handles them. Other tables are just replaced.
        """
        if table.path == topics.PATH:
            self._slave.dispatch_deferred()  # the copy compares the topics with the queues
            await self._topics.copy()
        elif (answer := await self._source.ask_for(table)) is not None:
            await finished(table.replace(answer.body))
            return offset_in(answer, users.COPIED_BELOW, 0)
        return 0

    async def _copy_progress(self, path: str) -> int:
        """Fetch a table of progress, and use it at its place in the log: after the earlier records, and before the later ones.

        Returns that log offset. It also waits for all messages that the snapshot counts. As the master, this broker would otherwise give
        their offsets to new messages.
        """
        async with self._turn:
            # The snapshot's place in the log is not known yet, so no record may be applied meanwhile.
            self._holds[path] = 0
        snapshot = await self._progress.fetch(path, max(self._source.known_end, self._reader.applied_end))
        if snapshot.start < self._reader.applied_end:
            raise RemoteProtocolError("the master's copy is older than a deletion that this slave has already applied from the log")
        self._holds[path] = snapshot.start
        self.arrival.set()
        await self._source.log_reached(snapshot.end)
        await self._records_applied(snapshot.start)
        async with self._turn:
            await snapshot.take()
        return snapshot.start

    async def clean_unused(self) -> None:
        """Remove the queues of topics that the master does not have. Raises `TrmqError` if it cannot be asked."""
        if self._slave.master is None or not self._source.master:
            raise RemoteProtocolError("this slave needs the topic list of its master, but follows no master now: try again later")
        async with self._turn:
            await self._topics.clean_unused()
