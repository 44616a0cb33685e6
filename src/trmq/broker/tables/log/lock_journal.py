"""`LockJournal`: a master writes queue locks into the log, and the next master reads them there. Upholds P-LCK-4.

The records are in queue 1 of the topic of `changes`. Slaves only copy them. Each record says how much time has passed at least since the
record before it, by the writer's monotonic clock. So a new master knows the minimum age of each record without comparing clocks. It reads
the records backwards, and stops when their age exceeds the lifetime of a lock (its lease). An empty record says that all locks have
expired.

**The journal's time stands still while consumers only renew their locks.** A lock whose record still looks young needs no new one, so idle
consumers do not make the log grow.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from trmq.broker.base.commit.batcher import WriteBatcher
from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import member_record, must_read
from trmq.broker.base.turns import clock_ms
from trmq.broker.tables.locks import QueueLock, QueueLocks
from trmq.errors import RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log import Put, StoreService
from trmq.message import MessageQueue
from trmq.replica.commit import DEPOSED
from trmq.runtime.signals import Signal, paced
from trmq.runtime.watermark import Watermark
from trmq.wire.codes import ResponseCode

from .change_writer import UNWRITABLE, Leadership
from .changes import LOCK_QUEUE

logger = logging.getLogger("trmq.replica")

RECORD_CHARS = 16 << 10
"""A record ends after about this many characters, so that a step can write or read it."""
CHARS_A_QUEUE = 16
"""The size of a queue in a record, without its names."""
MARGIN_S = 0.01
"""Added to the wait for a lease's end, because a lock has expired only when more than its lease has passed."""
SILENT_MAX = 2_000
"""The most locks that `renew_silently` compares with their records in one step. A larger request is always written."""
YOUNG = 0.4
"""A record is young for this share of a lease.

A lock that is restored from a young record still has the rest of its lease. That outlasts the client's own lease, which is half as long as
the broker's.
"""


class LockRecord(msgspec.Struct, omit_defaults=True, frozen=True, gc=False):
    """The client has got or renewed these locks, or has `released` them. A queue is its topic, broker name and id."""

    after_ms: int
    """At least this time has passed since the record before."""
    group: str = ""
    client: str = ""
    queues: tuple[tuple[str, str, int], ...] = ()
    released: bool = False


_DECODER = msgspec.json.Decoder(LockRecord)


class _Written(NamedTuple):
    """An appended record, with the journal's time at it, and the present locks of the queues that it names."""

    put: Put
    time_ms: int
    locks: list[QueueLock]


class LockJournal:
    """Writes a master's queue locks into the log, and restores those of earlier masters. Each round of a master has its own."""

    def __init__(self, topic: str, service: StoreService, batcher: WriteBatcher, leadership: Leadership, locks: QueueLocks) -> None:
        self._topic = topic
        self._service = service
        self._store = service.store
        self._batcher = batcher
        self._leadership = leadership
        self._locks = locks
        self._record_chars = min(RECORD_CHARS, self._store.log.segment_size // 8)
        self._last_ms = clock_ms()
        """When the last record was written, or the last lock was renewed without one."""
        self._time_ms = 0
        """The journal's time: the sum of `after_ms` in this master's records."""
        self._in_use = Signal()
        """Set when a lock is granted, renewed or restored. `run` then waits for its expiry."""
        self.dispatched = Watermark()
        """The queue offset up to which the records are dispatched.

        The store dispatches a record when it would show a message there to consumers.
        """

    async def run(self) -> None:
        """Write an empty record each time that all locks have expired, so that no later master restores them. Never returns."""
        while True:
            await self._in_use.wait()
            await trio.sleep(max(0, self._last_ms + self._locks.lease_ms - clock_ms()) / 1000 + MARGIN_S)
            # No record can be committed now. Try again after another lease.
            if self._leadership.refusal() is not None:
                await trio.sleep(self._locks.lease_ms / 1000)
                self._in_use.set()
            elif not self._in_use.is_set():
                with suppress(RemoteProtocolError):
                    await self._write("", "", [], released=True)

    # --- reading

    async def take_over(self) -> None:
        """Restore the locks of earlier masters. Call this before the first request."""
        async for record, age_ms in paced(reversed(await self._recent())):
            queues = [MessageQueue(*queue) for queue in record.queues]
            if record.released:
                self._locks.unlock(record.group, queues, record.client)
            else:
                self._locks.restore(record.group, queues, record.client, self._last_ms - age_ms)
                self._in_use.set()

    async def _recent(self) -> list[tuple[LockRecord, int]]:
        """Read the records that may be younger than a lease. Returns them newest first, each with its minimum age in ms."""
        store = self._store
        found = list[tuple[LockRecord, int]]()
        age_ms = 0
        queue = await must_read(store.disk, partial(store.queue, self._topic, LOCK_QUEUE))
        if queue is None:
            return found

        def read(offset: int) -> bytes | None:
            return member_record(store, unit_at(queue, offset)) if offset >= queue.min_offset else None

        async for offset in paced(reversed(range(queue.min_offset, queue.max_offset))):
            if age_ms > self._locks.lease_ms:
                break
            # The records before one that was given up may still have valid locks.
            if (body := await must_read(store.disk, partial(read, offset))) is None:
                continue
            record = _DECODER.decode(body)
            found.append((record, age_ms))
            age_ms += record.after_ms
        return found

    # --- writing

    def renew_silently(self, group: str, client: str, queues: list[MessageQueue]) -> bool:
        """Note the renewal of these locks without a record, if that is safe. If this returns False, the caller must write a record.

        It is safe if `client` holds each lock, and each has a young record in the log's last file. Retention may delete earlier files.
        """
        now_ms = clock_ms()
        log = self._store.log
        young_from = self._time_ms - YOUNG * self._locks.lease_ms
        file_start = log.max_phy - log.max_phy % log.segment_size
        if len(queues) > SILENT_MAX:
            return False
        for queue in queues:
            held = self._locks.held(group, queue, now_ms)
            if held is None or held.client_id != client or held.recorded is None:
                return False
            if held.recorded[0] < young_from or held.recorded[1] < file_start:
                return False
        self._last_ms = now_ms
        self._in_use.set()
        return True

    async def granted(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        """Write that `client` has these locks, and return when the records are dispatched. Raises `RemoteProtocolError`."""
        records = await self._write_all(group, client, queues, released=False)
        await self.dispatched.reach(records[-1].put.queue_offset + 1)
        async for record in paced(records):
            for held in record.locks:
                held.recorded = record.time_ms, record.put.phy_offset

    async def released(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        """Write that `client` has released these locks. This does not wait for the dispatch. Raises `RemoteProtocolError`."""
        await self._write_all(group, client, queues, released=True)

    async def _write_all(self, group: str, client: str, queues: list[MessageQueue], *, released: bool) -> list[_Written]:
        """Write as many records as the queues need, one in each step."""
        records: list[_Written] = []
        for some in _parts(queues, self._record_chars):
            if records:
                await trio.lowlevel.checkpoint()
            records.append(await self._write(group, client, some, released=released))
        return records

    async def _write(self, group: str, client: str, queues: list[MessageQueue], *, released: bool) -> _Written:
        """Append one record, and wait until it is written. Raises `RemoteProtocolError` if the log refuses it or this master is deposed."""
        while not self._leadership.over:
            try:
                record = self._append(group, client, queues, released=released)
                await self._batcher.commit()
            except WouldBlock as blocked:
                await blocked.over()
            except UNWRITABLE as error:
                raise lock_refusal(f"the record could not be written to the commit log: {error}") from None
            else:
                return record
        raise lock_refusal(DEPOSED)

    def _append(self, group: str, client: str, queues: list[MessageQueue], *, released: bool) -> _Written:
        """Append one record, and advance the journal's time.

        The record leaves out the locks that have changed since the request. Otherwise it could undo a newer record. The disk's limit for
        sends does not apply, because consumers must go on.
        """
        now_ms = clock_ms()
        store = self._store
        # A grant names the queues that the client still holds. A release names those that it has not locked again.
        still = [queue for queue in queues if (self._locks.holder(group, queue, now_ms) != client) == released]
        named = tuple((queue.topic, queue.broker_name, queue.queue_id) for queue in still)
        body = msgspec.json.encode(LockRecord(now_ms - self._last_ms, group, client, named, released))
        put = store.append_internal(self._topic, LOCK_QUEUE, body, born_ms=self._service.host.wall_ms())
        self._time_ms += now_ms - self._last_ms
        self._last_ms = now_ms
        if not released:
            self._in_use.set()
        return _Written(put, self._time_ms, [held for queue in still if (held := self._locks.held(group, queue, now_ms)) is not None])


def _parts(queues: list[MessageQueue], chars: int) -> Iterator[list[MessageQueue]]:
    """Split the queues into lists of about `chars` characters, one list for each record."""
    first = size = 0
    for end, queue in enumerate(queues, 1):
        size += CHARS_A_QUEUE + len(queue.topic) + len(queue.broker_name)
        if size >= chars or end == len(queues):
            yield queues[first:end]
            first = end
            size = 0


def lock_refusal(problem: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"no lock is granted or renewed, because {problem}; repeat the request", ResponseCode.SYSTEM_ERROR)
