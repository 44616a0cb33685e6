"""How an elected master (Raft or controller mode) confirms changes of its tables and locks. `base.Changes` describes the methods.

A change is confirmed when its record is committed, so that every later master has it.

    a request that changes a table, or a lock    its answer waits until the record is committed
    a deletion, a purge or an expiry             written first, and carried out when its record is committed

A slave with an empty log may be elected before it has its snapshots, and may never get the older records. So the master writes all entries
again before it admits such a slave. Upholds P-EL-12 and P-LCK-4.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import msgspec
import trio

from trmq.broker.base.commit.pending_acks import Stored
from trmq.broker.tables.log.change_writer import UNWRITABLE
from trmq.broker.tables.log.changes import Deletion
from trmq.broker.tables.log.lock_journal import lock_refusal
from trmq.broker.tables.offsets import OffsetEntry
from trmq.errors import ConnectionLost, RemoteProtocolError, RequestTimeout, TrmqError
from trmq.host import WouldBlock
from trmq.message import MessageQueue
from trmq.remoting import Answer, Connection, Job
from trmq.replica.commit import DEPOSED, CommitRule
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command

from .base import SLAVES_S, Copies
from .master import WRITE_S, MasterChanges, MasterParts

NEW_SLAVE_S = 1.0
"""How long an empty slave waits for the commit of all entries, if enough replicas are connected without it."""
ROLL_CALL_S = 0.2
"""How long the renewal of a lock waits for the slaves to say that they still follow. After that, the renewal gets a record.

A slave of an earlier release does not answer that question.
"""
UNCONFIRMED = "the replicas did not confirm within slaveTimeout"


def _undecided(topic: str) -> RemoteProtocolError:
    """The error for a deletion whose outcome only the next master's log decides."""
    return RemoteProtocolError(f"{topic} may still exist, because {DEPOSED}; repeat the request", ResponseCode.SYSTEM_ERROR)


class ElectedChanges(MasterChanges):
    """The changes of one round of an elected master. `rule` decides what is committed, and `resign` gives up the master's role."""

    commits_first = True

    def __init__(self, parts: MasterParts, rule: CommitRule, resign: Callable[[], None]) -> None:
        super().__init__(parts, rule)
        self._rule = rule
        self._resign = resign
        self._batcher = parts.batcher
        self._timeout_s = parts.config().slave_timeout / 1000
        self._unapplied_from: int | None = None
        """The log offset of a deletion that this master has written, but not carried out."""
        self._restating = trio.Lock()
        """Lets only one task at a time write all entries again."""
        self._restated = -1, -1
        """The log offsets between which all entries were last written again for an empty slave. -1 until that has happened."""

    async def confirmed(self, path: str, slaves_s: float = SLAVES_S) -> Copies:
        """Wait until all changes so far are committed. Raises `RemoteProtocolError` if they are not.

        For most tables the committed record is enough, and the wait for the file may give up. A table of rights must be in its file too,
        because a broker serves from that file before it has a master.
        """
        await self.answer(None)
        table = self._tables.by_path.get(path)
        wait = super().confirmed if table is not None and table.decides_access else self.shared
        return await wait(path, slaves_s)

    async def at_slaves(self, path: str, within_s: float) -> Copies:
        """Wait a short time until the connected slaves have the change. They serve reads, so they should show it too."""
        await self.notices.confirmations(path, min(within_s, SLAVES_S))
        return Copies()

    async def commit(self, *, probe: bool = False) -> str | None:
        """Write all changes so far, and wait at most slaveTimeout for their commit. Returns why they are not committed, or None.

        With `probe` it commits an empty record if no change is due.
        """
        if (problem := self._rule.refusal() or await self.writer.write(probe=probe)) is not None:
            return problem
        return None if await self._is_committed(self._timeout_s) else UNCONFIRMED

    async def _is_committed(self, within_s: float) -> bool:
        """Wait for the commit of the records that are written. False if that takes longer than `within_s`."""
        with trio.move_on_after(within_s) as waiting:
            await self.writer.dispatched()
        return not waiting.cancelled_caught

    async def _publish(self) -> str | None:
        """Write the changes so far, and tell the slaves as soon as they are committed. Returns why the write failed, or None.

        A slave applies only what is committed. In an idle group it would otherwise hear of the commit only with the next heartbeat.
        """
        problem = await self.write()
        if problem is None and await self._is_committed(WRITE_S / 2) and self._replication.master is not None:
            self._replication.master.send_heartbeats()
        return problem

    async def answer(self, answer: bytes | None) -> bytes | None:
        """Return `answer` when all changes so far are committed. Raises `RemoteProtocolError`."""
        if (problem := await self.commit()) is not None:
            remark = f"the change is in effect, but a failover may undo it, because {problem}; repeat the request"
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
        return answer

    def answer_commit(self, command: Command, answer: bytes, key: str, queue_id: int) -> Answer:
        """Answer a consumer's commit of an offset like a send: when its record is committed.

        An unchanged offset is written too, because its value may be in no record yet.
        """
        if self._rule.refusal() is None and (put := self.writer.append_offset((OffsetEntry, key), queue_id)) is not None:
            return Stored(command, answer, put.phy_offset + put.size, waits=True)
        # The record cannot be appended or committed now. The writer keeps it due, and a job waits for it or reports the problem.
        self.writer.note((OffsetEntry, key), (queue_id,))
        return Job(partial(self.answer, answer))

    # --- changes that cannot be undone

    async def check(self) -> None:
        """Commit a record, to prove that this master can still commit. Raises `RemoteProtocolError` if it cannot."""
        if (problem := await self.commit(probe=True)) is not None:
            raise RemoteProtocolError(f"nothing was changed, because {problem}; repeat the request", ResponseCode.SYSTEM_ERROR)

    def hide(self, name: str, end: int) -> None:
        """Write a purge or an expiry, and enter it into the table of deletions only when its record is committed.

        An entry without a committed record would outlast a truncation of this log. It would then hide messages when this broker is elected
        again.
        """
        self.writer.note_when_committed(name, end)

    def applied_below(self, end: int) -> int:
        return end if self._unapplied_from is None else min(end, self._unapplied_from)

    @asynccontextmanager
    async def deleting(self, topic: str, end: int | None = None) -> AsyncIterator[None]:
        """Commit the deletion, and then run the block. The log pauses meanwhile, so that all brokers delete the same messages.

        The caller holds `DeletedTopics.turn`. With `end`, the deletion is written in the caller's step, or not at all.

        Raises `RemoteProtocolError` if the record is not written, or not committed in time. If the record is written but the deletion is
        not carried out, this master resigns.
        """
        store = self._store
        resumed = trio.Event()
        try:
            try:
                self._unapplied_from = await self._append_deletion(topic) if end is None else self._append_deletion_now(topic, end)
                store.paused = resumed.wait
                with trio.move_on_after(self._timeout_s) as writing:
                    await self._batcher.commit()
            except (WouldBlock, *UNWRITABLE) as error:
                self._unapplied_from = None
                raise RemoteProtocolError(f"{topic} was not deleted: {error}; repeat the request", ResponseCode.SYSTEM_ERROR) from None
            if writing.cancelled_caught or not await self._is_committed(self._timeout_s):
                raise _undecided(topic)
            yield
            self._unapplied_from = None
        except (TrmqError, OSError):
            if self._unapplied_from is not None:
                # The log has a deletion that this master has not carried out. The next master's log decides whether the topic exists.
                self._resign()
            raise
        finally:
            if store.paused == resumed.wait:
                store.paused = None
            resumed.set()

    async def _append_deletion(self, topic: str) -> int:
        """Append the deletion of all records of the topic so far, after any blocked write. Returns the log's end before the record."""
        while True:
            try:
                return self._append_deletion_now(topic, self._store.log.next_phy)
            except WouldBlock as blocked:
                await blocked.over()

    def _append_deletion_now(self, topic: str, end: int) -> int:
        """Append the deletion of the topic's records below the log offset `end`. Returns the log's end before the record."""
        if self._rule.over:
            raise _undecided(topic)
        start = self._store.log.next_phy
        self.writer.append([msgspec.json.encode(Deletion(topic, end))])
        return start

    # --- locks

    async def locks_granted(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        """Return when the client may hear that it has these locks. Raises `RemoteProtocolError` after slaveTimeout.

        A deposed master must not extend a lock. So a renewal needs a committed record too. If the locks have recent records, it is enough
        that as many slaves as for a commit say that they still follow.
        """
        with trio.move_on_after(self._timeout_s):
            if not (self.journal.renew_silently(group, client, queues) and await self._is_still_followed()):
                await self.journal.granted(group, client, queues)
            return
        raise lock_refusal(UNCONFIRMED)

    async def _is_still_followed(self) -> bool:
        """Whether enough slaves for a commit say now that they follow this master."""
        following: set[int] = set()

        def is_quorum() -> bool:
            size, among = self._rule.quorum
            return 1 + len(following if among is None else following & among) >= size

        async def ask(conn: Connection, broker_id: int) -> None:
            with suppress(ConnectionLost, RequestTimeout):
                if not (await conn.request(RequestCode.HEART_BEAT, timeout=ROLL_CALL_S)).code:
                    following.add(broker_id)
                    if is_quorum():
                        nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for conn, slave in self._replication.members.items():
                nursery.start_soon(ask, conn, slave.broker_id)
        return is_quorum() and self._rule.refusal() is None

    # --- slaves

    def prepare_for_empty_slave(self, *, from_last_file: bool) -> None:
        if not self._has_all(from_last_file):
            raise WouldBlock(partial(self._restate, from_last_file))

    def _has_all(self, from_last_file: bool) -> bool:
        """Whether the part of the log that an empty slave will copy has all entries of the tables.

        With `from_last_file`, the slave copies only the last segment.
        """
        start, end = self._restated
        log = self._store.log
        return end >= log.max_phy - log.max_phy % log.segment_size if from_last_file else start >= log.min_phy

    async def _restate(self, from_last_file: bool) -> None:
        """Write all entries of the tables into the log again, for an empty slave."""
        async with self._restating:
            # Another task has just written them, for another slave.
            if self._has_all(from_last_file):
                return
            start = self._store.max_phy
            # With too few replicas connected, the commit may need this very slave. Then do not wait for it.
            if await self.writer.note_all() and await self.write() is None and self._rule.refusal() is None:
                await self._is_committed(NEW_SLAVE_S)
            self._restated = start, self._store.max_phy
