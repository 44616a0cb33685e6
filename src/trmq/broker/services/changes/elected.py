"""The rule under elections: a change is confirmed when its record is committed, so that every later master has it.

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
"""How long the renewal of a lock waits for the slaves' word, before it gets a record. A slave of an earlier release gives none."""
UNCONFIRMED = "the replicas did not confirm within slaveTimeout"


def _undecided(topic: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"{topic} may still exist, because {DEPOSED}; repeat the request", ResponseCode.SYSTEM_ERROR)


class ElectedChanges(MasterChanges):
    """`resign` gives the role up."""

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
        self._restated = -1, -1
        """The part of the log in which all entries were written again."""

    async def confirmed(self, path: str, slaves_s: float = SLAVES_S) -> Copies:
        """The committed record is enough. Only rights also need the file, because a broker serves from it before it has a master."""
        await self.answer(None)
        table = self._tables.by_path.get(path)
        wait = super().confirmed if table is not None and table.decides_access else self.shared
        return await wait(path, slaves_s)

    async def at_slaves(self, path: str, within_s: float) -> Copies:
        """They serve reads, so they should show the change too."""
        await self.notices.confirmations(path, min(within_s, SLAVES_S))
        return Copies()

    async def commit(self, *, probe: bool = False) -> str | None:
        """With `probe` it commits an empty record if no change is due."""
        if (problem := self._rule.refusal() or await self.writer.write(probe=probe)) is not None:
            return problem
        return None if await self._is_committed(self._timeout_s) else UNCONFIRMED

    async def _is_committed(self, within_s: float) -> bool:
        """Wait for the commit of the records that are written."""
        with trio.move_on_after(within_s) as waiting:
            await self.writer.dispatched()
        return not waiting.cancelled_caught

    async def _publish(self) -> str | None:
        """A slave applies only what is committed. In an idle group it would hear of that only with the next heartbeat."""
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
        """Answer it like a send. An unchanged offset is written too: no record may have its value yet."""
        if self._rule.refusal() is None and (put := self.writer.append_offset((OffsetEntry, key), queue_id)) is not None:
            return Stored(command, answer, put.phy_offset + put.size, waits=True)
        self.writer.note((OffsetEntry, key), (queue_id,))
        return Job(partial(self.answer, answer))

    # --- changes that cannot be undone

    async def check(self) -> None:
        if (problem := await self.commit(probe=True)) is not None:
            raise RemoteProtocolError(f"nothing was changed, because {problem}; repeat the request", ResponseCode.SYSTEM_ERROR)

    def hide(self, name: str, end: int) -> None:
        """An entry without a committed record would outlast the truncation of this log, and hide messages when this broker is elected
        again. So it takes effect with its commit."""
        self.writer.note_when_committed(name, end)

    def applied_below(self, end: int) -> int:
        return end if self._unapplied_from is None else min(end, self._unapplied_from)

    @asynccontextmanager
    async def deleting(self, topic: str, end: int | None = None) -> AsyncIterator[None]:
        """Commit the deletion, and then run the block. The log pauses meanwhile, so that all brokers delete the same messages.

        The caller holds `DeletedTopics.turn`. With `end`, the deletion is written in the caller's step, or not at all."""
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
                self._resign()  # the next master's log decides whether the topic exists
            raise
        finally:
            if store.paused == resumed.wait:
                store.paused = None
            resumed.set()

    async def _append_deletion(self, topic: str) -> int:
        while True:
            try:
                return self._append_deletion_now(topic, self._store.log.next_phy)
            except WouldBlock as blocked:
                await blocked.over()

    def _append_deletion_now(self, topic: str, end: int) -> int:
        """Returns the log's end before the record."""
        if self._rule.over:
            raise _undecided(topic)
        start = self._store.log.next_phy
        self.writer.append([msgspec.json.encode(Deletion(topic, end))])
        return start

    # --- locks

    async def locks_granted(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        """A master that was replaced must not extend a lease. So a renewal needs a committed record too, or the word of as many slaves."""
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
        """Whether the part of the log that an empty slave will copy has all entries."""
        start, end = self._restated
        log = self._store.log
        return end >= log.max_phy - log.max_phy % log.segment_size if from_last_file else start >= log.min_phy

    async def _restate(self, from_last_file: bool) -> None:
        async with self._restating:
            if self._has_all(from_last_file):  # for another slave
                return
            start = self._store.max_phy
            if await self.writer.note_all() and await self.write() is None and self._rule.refusal() is None:
                await self._is_committed(NEW_SLAVE_S)
            self._restated = start, self._store.max_phy
