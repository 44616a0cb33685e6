"""`Store`: one broker's messages on disk, as plain synchronous calls. The Trio half is `service.py`.

The messages of all topics are *records* of one commit log. A *log offset* (`phy`) is a byte position in it. Two indexes are derived from
the log. A *consume queue* has one *unit* of 20 bytes for each message of a queue, and the unit's number is the message's *queue offset*.
The *key index* finds records by key. Consumers see a message only when it is in its consume queue.

A message passes three stages:

    append     encodes the record, and assigns its log offset and its queue offset, all in memory
    commit     writes all records that were appended since the last commit, the *group*, with one call (group commit)
    dispatch   enters written records into the indexes, up to `confirm`, and calls `on_arrival` once per changed queue

"Commit" means that write, and not the agreement of a quorum. **A message exists once `commit` has returned.** If `commit` raises
`DiskFull`, no record of the group exists, and no queue offset was used up (P-LOG-5). `DiskFailed` is fatal.

**Three log offsets mark the progress.** `flushed` and `confirm` never exceed `max_phy`.

    max_phy    written, so it survives a kill of the process
    flushed    synced, so it survives a power cut
    confirm    visible to consumers (Kafka's high watermark). It follows `max_phy` under ASYNC_FLUSH and `flushed` under SYNC_FLUSH.
               Replication may hold it back further, with `confirm_limit`.

**No call waits for a slow disk**, because one event loop serves all clients. It raises `WouldBlock`, and the caller waits and calls again.
If the operating system blocks the write of a group, a thread finishes it. The next group is gathered meanwhile, at the offsets that follow.

**A slave uses the same class, but does not append.** Its `Follower` writes the master's bytes into the log, and dispatches by reading them.

Store times never decrease within the log, except after a large correction of the clock (`clock.stamp_ms`, ref:store#S5).

Source: `DefaultMessageStore`, `CommitLog`; ref:store#1.1, #4, #14.
"""

from __future__ import annotations

import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf

from trmq.common import store_layout
from trmq.common.inner_batch import inner_count
from trmq.common.record import CRC_MASK, FIXED_SIZE, HEAD_V4, MAGIC_V1, V1_TOPIC_BYTES_MAX, encode_record, record_size
from trmq.errors import DiskFull, LogError
from trmq.host import Buffer, Disk, WouldBlock
from trmq.log.base.clock import stamp_ms
from trmq.log.base.config import StoreConfig
from trmq.log.base.dispatch import INNER_TAGS, UNCOMMON, UNINDEXED, UNQUEUED, unit_tags
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.base.results import Put
from trmq.log.base.retention import ages
from trmq.log.batch import Batch
from trmq.log.carried.table import CarriedTable
from trmq.log.commitlog.checksums import record_check
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.limits import SHORT_BYTES, check_message
from trmq.log.consumequeue.queue_table import UNKNOWN_END, QueueIndexSet
from trmq.log.dispatch_backlog import DispatchBacklog
from trmq.log.entries import DISPATCHED_AT_ONCE, DispatchEntry, LogDispatcher, Queue, QueueUnits, take_ready, weight
from trmq.log.index.key_index import WAITING_MAX, KeyIndex
from trmq.log.open_queues import OpenQueues
from trmq.log.reader import StoreReader
from trmq.log.write_group import WriteGroup
from trmq.message import HOST_V4_SIZE, HOST_V6_SIZE, TRANSACTION_MASK, decode_properties

QUEUE_FOLDER = store_layout.QUEUES
_crc32 = zlib.crc32
_pack_head = HEAD_V4.pack
_pack_unit = UNIT.pack


class Store(StoreReader):
    """The log, the consume queues and the key index of one broker. `opening.open_store` makes and recovers it.

    This class encodes records, and moves them through the stages of the module's docstring. `StoreReader` is all that only reads. The
    parts keep the state of the stages: `OpenQueues` the next offsets, `WriteGroup` the appended records, `DispatchBacklog` the written
    ones.

    Invariants:

    * `confirm` and `flushed` are at most `max_phy`. Only a truncation moves one of them back.
    * On a master, each appended record is in exactly one stage, and the stages follow each other in the log without a gap.
    * A queue's next offset is the max offset of its index, plus the number of its messages that are appended but not dispatched.
    """

    def __init__(
        self, disk: Disk, config: StoreConfig, now_ms: Callable[[], int], log: CommitLog, indexes: QueueIndexSet, index: KeyIndex | None
    ) -> None:
        self.open_queues = OpenQueues(disk, indexes)
        super().__init__(config, log, index, self.open_queues.find, CarriedTable(log.checked, indexes.show_carried))
        self.disk = disk
        self.indexes = indexes
        self._group = WriteGroup()
        self._backlog = DispatchBacklog(index)

        # Like `find_queue`, these are bound here, so that they cost a request no further call.
        self.opened_queue = self.open_queues.by_key.get
        """Finds a queue by (topic, queue id) if it is open."""
        self.open_queue = self.open_queues.open
        self.open_queue_nowait = self.open_queues.open_nowait

        self.on_arrival: Callable[[str, int, int], None] | None = None
        """Called with the topic, the id and the new max offset of a queue that has got units."""
        self.on_commit: Callable[[int], None] | None = None
        """Called with the new max_phy after each commit that wrote something. The flusher and the replication wait for it."""
        self.on_backlog: Callable[[], None] = lambda: None
        """Called when dispatch needs another step. The owner must call `set_confirm` again soon."""
        self.flushed = log.max_phy
        self.confirm_limit: int | None = None
        """Replication's bound on `confirm`: the required slaves have the log up to here. None: no slave is required."""
        self.follows = False
        """The log is copied from another broker, or is being truncated. The store refuses appends and does not dispatch by itself."""
        self.follower: LogDispatcher | None = None
        self.refuse_writes: str | None = None
        """Why appends are refused (disk too full), None if they are not. `beyond_the_disk_limit` lifts that."""
        self.deliver_until = inf
        """The log offset up to which the disk has room for the copies that deliver waiting messages."""
        self.deliver_below = 0
        """Without that room, the delayed messages below this log offset are still delivered, because they keep the oldest segment."""
        self.delivered_oldest_at = -inf
        """The Trio time of the last such delivery."""
        self.paused: Callable[[], Awaitable[None]] | None = None
        """While the log must not grow, this waits for the end of that pause. An append that begins a group raises `WouldBlock`."""
        self.closed = False
        self.now_ms = now_ms
        """Gives the store times. A broker puts its group's clock here."""
        self.ages_from: Callable[[int, int], int] = lambda _phy, stored_ms: stored_ms
        self.corrected: Callable[[int, int], int] = self.ages_from
        """Both take a record's log offset and a time in it. `ages_from` gives the time from which retention counts the record's age, and
        `corrected` gives the time by the present clock. `StoreService` replaces both with the methods of its `GroupClock`."""
        self._store_v6 = len(config.store_host) == HOST_V6_SIZE

    # --- marks

    @property
    def max_phy(self) -> int:
        return self.log.max_phy

    @property
    def min_phy(self) -> int:
        return self.log.min_phy

    @property
    def dispatched(self) -> int:
        """The start of the first record that waits for dispatch. `confirm` may lie inside a batch, which is dispatched whole."""
        waiting = self._backlog.waiting
        return waiting[0][0] if waiting else self.confirm

    @property
    def may_deliver(self) -> bool:
        """Whether the disk has room for the copy that delivers a waiting message. That limit lies above the one for sends."""
        return self.log.next_phy <= self.deliver_until

    @property
    def writable(self) -> bool:
        return self.refuse_writes is None and not self.closed

    # --- append

    def append(
        self,
        topic: str,
        queue_id: int,
        body: Buffer,
        properties: bytes,
        flag: int,
        sys_flag: int,
        born_ms: int,
        born_host: bytes,
        reconsume_times: int,
        tags_code: int,
        keys: Sequence[str],
        prepared_offset: int = 0,
        again: bool = False,
        decoded: Mapping[str, str] | None = None,
    ) -> Put:
        """Add one record to the group. Raises `MessageIllegal`, `DiskFull`, `WouldBlock`, or `LogError`; nothing has changed then.

        `again` means that the message was accepted before, as a retry or a delayed message was. So it may exceed the present size limit.
        In a *timed* topic, where messages wait for their delivery, a unit holds the time of delivery in place of `tags_code`. `decoded` may
        hold the properties that decide that time.
        """
        queue = self.open_queues.by_key.get((topic, queue_id)) or self.open_queues.open_for_append(topic, queue_id)
        log = self.log
        group = self._group
        store_ms = group.store_ms if group.store_ms and group.entries and self.refuse_writes is None else self._begin_group()
        topic_bytes = queue.topic_bytes
        body_size = len(body)
        size = FIXED_SIZE + body_size + len(topic_bytes) + len(properties)
        if body_size > self.config.max_message_size or len(properties) > SHORT_BYTES:
            check_message(body_size, self.config.max_message_size, properties, again=again)
        # The usual record is encoded here, without a further call: a short topic, IPv4 hosts, no transaction flag and no inner batch.
        if len(topic_bytes) <= V1_TOPIC_BYTES_MAX and len(born_host) == HOST_V4_SIZE and not self._store_v6 and not sys_flag & UNCOMMON:
            phy = log.place(size)
            queue_offset = queue.next_offset
            head = _pack_head(
                size,
                MAGIC_V1,
                _crc32(body) & CRC_MASK,
                queue_id,
                flag,
                queue_offset,
                phy,
                sys_flag,
                born_ms,
                born_host,
                store_ms,
                self.config.store_host,
                reconsume_times,
                prepared_offset,
                body_size,
            )
            tail = queue.topic_field + len(properties).to_bytes(2, "big") + properties
            if queue.timed:
                tags_code = unit_tags(queue.topic, decoded or decode_properties(properties), store_ms, self.config.delay_levels_ms)
            log.parts += (head, body, tail)
            end = phy + size
            log.next_phy = end
            log.checks.append(_crc32(tail, _crc32(head)))
            queue.next_offset = queue_offset + 1
            group.queues[queue] = None
            indexed = ((topic, keys, phy, store_ms),) if keys else ()
            # A `QueueUnits` and a `DispatchEntry`. They are plain tuples, because a named one would cost each message a call.
            queue_units = queue, queue_offset, phy, end, _pack_unit(phy, size, tags_code)
            group.entries.append((phy, end, (queue_units,), indexed, ()))
            return Put(phy, queue_offset, size)
        return self._append_any(
            queue, body, properties, flag, sys_flag, born_ms, born_host, reconsume_times, tags_code, keys, prepared_offset, store_ms
        )

    def append_internal(
        self, topic: str, queue_id: int, body: bytes, born_ms: int, *, properties: bytes = b"", keys: Sequence[str] = ()
    ) -> Put:
        """Add a record of the broker's own state, such as a journal's. Raises the errors of `append`.

        It may exceed the size limit, and the disk's limit for sends: without such records, no consumer could finish a message.
        """
        refusal = self.refuse_writes
        self.refuse_writes = None
        try:
            return self.append(
                topic,
                queue_id=queue_id,
                body=body,
                properties=properties,
                flag=0,
                sys_flag=0,
                born_ms=born_ms,
                born_host=self.config.store_host,
                reconsume_times=0,
                tags_code=0,
                keys=keys,
                again=True,
            )
        finally:
            self.refuse_writes = refusal

    def _append_any(
        self,
        queue: Queue,
        body: Buffer,
        properties: bytes,
        flag: int,
        sys_flag: int,
        born_ms: int,
        born_host: bytes,
        reconsume_times: int,
        tags_code: int,
        keys: Sequence[str],
        prepared_offset: int,
        store_ms: int,
    ) -> Put:
        """The general path of `append`, for long topics, IPv6 hosts, inner batches and records without a queue.

        An inner batch is one record with several messages. It takes a queue offset for each, and all its units point at that record.
        A prepared or rolled-back transaction must reach no consumer, so its record gets no unit, and queue offset 0 (ref:store#2).
        """
        transaction = sys_flag & TRANSACTION_MASK
        queued = transaction not in UNQUEUED
        store_host = self.config.store_host
        size = record_size(len(body), len(queue.topic_bytes), len(properties), len(born_host), len(store_host))
        phy = self.log.place(size)
        queue_offset = queue.next_offset if queued else 0
        record = encode_record(
            queue.topic_bytes,
            queue.queue_id,
            queue_offset,
            phy,
            bytes(body),
            properties,
            flag,
            sys_flag,
            born_ms,
            born_host,
            store_ms,
            store_host,
            reconsume_times,
            prepared_offset,
        )
        self.log.parts.append(record)
        self.log.next_phy = phy + size
        self.log.checks.append(record_check(record))
        self._group.queues[queue] = None
        inner = inner_count(sys_flag, queue_offset, properties)
        if queued:
            queue.next_offset += inner or 1
            if queue.timed:
                tags_code = unit_tags(queue.topic, decode_properties(properties), store_ms, self.config.delay_levels_ms)
        indexed = ((queue.topic, keys, phy, store_ms),) if keys and transaction not in UNINDEXED else ()
        units = _pack_unit(phy, size, INNER_TAGS if inner else tags_code) * (inner or 1)
        queue_units = queue, queue_offset, phy, phy + size, units
        self._group.entries.append((phy, phy + size, (queue_units,) if queued else (), indexed, ()))
        return Put(phy, queue_offset, size)

    def append_prepared(self, batch: Batch) -> Put:
        """Add a producer's batch to the group: all or nothing, in one segment, consecutive (P-LOG-6). Returns the offsets of its first
        record and the total size. Raises the errors of `append`."""
        queue = self.open_queues.by_key.get((batch.topic, batch.queue_id)) or self.open_queues.open_for_append(batch.topic, batch.queue_id)
        queue_offset = queue.next_offset if batch.queued else 0
        units, indexed = batch.place(self.log, queue_offset, self.group_ms())
        start = batch.offsets[0]
        end = self.log.next_phy
        queue_units = queue, queue_offset, start, end, units
        self._group.entries.append((start, end, (queue_units,) if batch.queued else (), indexed, ()))
        if batch.queued:
            queue.next_offset += len(batch)
        self._group.queues[queue] = None
        return Put(start, queue_offset, end - start)

    def group_ms(self) -> int:
        """The store time of the next record. Raises the errors of `append`."""
        group = self._group
        return group.store_ms if group.store_ms and group.entries and self.refuse_writes is None else self._begin_group()

    def append_run(self, records: bytes, checks: list[int], units: list[QueueUnits], keys: bytes, ends: list[int]) -> None:
        """Add records that the Rust kernel has encoded. `checks` has their checksums, and `ends` the log offset after each send.

        The kernel has used `log.next_phy`, `log.room`, `group_ms` and the next offsets of open queues. No append may come in between.
        """
        log = self.log
        queues = self._group.queues
        self._group.entries.append((log.next_phy, ends[-1], units, (keys,) if keys else (), ends))
        log.parts.append(records)
        log.checks += checks
        log.next_phy = ends[-1]
        for queue, first_offset, _, _, packed_units in units:
            queue.next_offset = first_offset + len(packed_units) // UNIT_SIZE
            queues[queue] = None

    def _begin_group(self) -> int:
        """Check that the store takes records, and return their store time. The other records of a group skip these checks, except
        `refuse_writes`: a record that may pass the disk's limit, such as an ack, must not take sends along."""
        if self.closed:
            raise LogError("the message store is closed")
        if self.follows:
            raise LogError("the message store copies another broker's log and accepts no messages: send to the master")
        if self.refuse_writes is not None:
            raise DiskFull(self.refuse_writes)
        # An elected master hands over, and its successor must catch up with the whole log. Or it commits a topic's deletion, and all
        # replicas must delete the same messages. A group that has begun may be finished: it comes here only for a new store time.
        if self.paused is not None and not self._group.entries:
            raise WouldBlock(self.paused)
        self.last_store_ms = stamp_ms(self.now_ms(), self.last_store_ms)
        # Behind a blocked write, the group may stay open for seconds. Then each append reads the clock (see `forget_group_time`).
        self._group.store_ms = self.last_store_ms if self.log.blocked is None else 0
        return self.last_store_ms

    def look_at_clock(self) -> None:
        """Give later appends the present store time, not that of the group's first record. Raises the errors of `append`.

        A group can stay open for seconds behind a blocked write. A delay counts from the store time, so an old one would shorten it.
        """
        if self._group.entries:
            self._begin_group()

    def forget_group_time(self) -> None:
        """Let the next append read the clock again. Call this if the group stays open for a while.

        Otherwise a message would get a store time from before it was sent, and a consumer that starts at a time in between would skip it.
        """
        self._group.store_ms = 0

    def commit(self) -> int:
        """Write the group, dispatch up to `confirm` and return `max_phy`. Raises `DiskFull` (no record of it exists) or `DiskFailed`.

        After `WouldBlock`, wait and call again to get the result of the same group. If that group is refused, records appended meanwhile
        are dropped too. Otherwise the following call commits them.
        """
        if self.log.blocked is not None:
            return self._finish_blocked_group()
        if not self._group.entries:
            return self.log.max_phy
        try:
            end = self.log.commit()
        except DiskFull:
            self.rollback()
            raise
        except WouldBlock:
            self._group.close_as_blocked()
            raise
        self._announce_written(self._group.close(), end)
        return end

    def _finish_blocked_group(self) -> int:
        """Take the result of the blocked write. Raises `WouldBlock` while it is running."""
        try:
            end = self.log.commit()
        except DiskFull:
            self._group.blocked_was_refused()
            self.rollback()
            raise
        self._announce_written(self._group.blocked_was_written(), end)
        return end

    def _announce_written(self, group: list[DispatchEntry], end: int) -> None:
        """The log is written up to `end`. Tell the flusher and the replication, and dispatch what consumers may see."""
        try:
            # Before dispatch, so that the slaves write the records meanwhile.
            if self.on_commit is not None:
                self.on_commit(end)
        finally:
            # Also if the callback has failed. The records are in the log and own their queue offsets, so their units must follow.
            sync_flush = self.config.sync_flush
            if not group:
                # The blocked write of a slave has ended. It has no entries, because its `Follower` dispatches from the log.
                pass
            elif not self._backlog.waiting and not sync_flush and (self.confirm_limit is None or self.confirm_limit >= end):
                # The records wait for no earlier record, no flush and no slave.
                self.confirm = end
                self._backlog.dispatch(group, end, self.on_arrival)
            else:
                # A consumer must not see what a power cut or a failover can still take away. If there is a backlog, this step dispatches
                # as many entries as have arrived, so that busy producers cannot make it grow.
                self._backlog.waiting += group
                self.set_confirm(self.flushed if sync_flush else end, weight(group))

    def rollback(self) -> None:
        """Forget the group, and free its log offsets and queue offsets. A blocked group before it stays."""
        self._group.rollback()
        self.log.rollback()

    # --- dispatch

    def set_confirm(self, offset: int, at_once: int = DISPATCHED_AT_ONCE) -> None:
        """Dispatch the written records below `offset`, or their first part if they are many. `confirm` never moves back."""
        # On a slave, the `Follower` moves `confirm` as it dispatches. Moving it here would pass records that have no units yet.
        if self.follows:
            return
        if offset > self.log.max_phy:
            offset = self.log.max_phy
        if self.confirm_limit is not None and offset > self.confirm_limit:
            offset = self.confirm_limit
        if offset <= self.confirm:
            return
        ready, self.confirm = take_ready(self._backlog.waiting, offset, at_once)
        # A slave's ack or a flush has released more than one step can dispatch. Doing all at once would stall the event loop.
        if self.confirm < offset:
            self.on_backlog()
        if ready:
            self._backlog.dispatch(ready, self.confirm, self.on_arrival)

    def confirm_all(self) -> None:
        """Dispatch all written records, without waiting for slaves or the disk."""
        self.confirm_limit = None
        self.set_confirm(self.log.max_phy, 1 << 62)

    def mark_flushed(self, end: int) -> None:
        """Note that the log is durable below `end`. Under SYNC_FLUSH, this lets consumers see those records."""
        if end > self.flushed:
            self.flushed = end
            self.log.open.durable = end
            if self.config.sync_flush:
                self.set_confirm(end)

    @property
    def keys_behind(self) -> bool:
        """Whether so many keys wait for the index that senders of many keys should wait."""
        return self.index is not None and self.index.keys_waiting > WAITING_MAX

    def put_keys(self) -> bool:
        """Index the next part of the waiting keys. Returns whether some are left."""
        return self.index is not None and self.index.put_more()

    @property
    def behind(self) -> bool:
        """Whether records are written but not dispatched, or not durable."""
        return bool(self._backlog.waiting) or self.flushed < self.log.max_phy or self.confirm < self.log.max_phy

    def segment_ages(self, now_ms: int) -> list[int | None]:
        """The age (ms) of each full segment, oldest first, or None if unknown. It is the age of the next segment's first record. Segments
        that are not fully durable are left out, because a flush may be using them. So are segments that are not fully indexed, because a
        slave copies faster than it indexes."""
        done = min(self.flushed, self.confirm)
        begun = [(segment.base, self.begun_ms(segment, now_ms)) for segment in self.log.segments if segment.base <= done]
        counted_from = [None if ms is None else self.ages_from(phy, ms) for phy, ms in begun]
        return ages(counted_from, now_ms)[1:]

    # --- queues

    def queues(self) -> list[tuple[str, int]]:
        """(topic, queue id) of every queue, sorted."""
        return self.indexes.keys()

    def continue_queue(self, topic: str, queue_id: int, end: int) -> None:
        """If the queue is empty and ends below queue offset `end`, let it begin there.

        A new slave has no record of a queue that got no message lately. As a master, it must not use that queue's offsets again.
        """
        if end <= self.indexes.known_end(topic, queue_id) < UNKNOWN_END:
            return
        queue = self.open_queue(topic, queue_id)
        if max(queue.index.min_offset, queue.index.stored_from) == queue.next_offset < end:
            queue.index.begin_at(end)
            queue.next_offset = queue.committed_next = end

    def delete_topic(self, topic: str) -> None:
        """Remove the topic's queues. Its records, also uncommitted ones, stay in the log until they expire, but are in no queue."""
        deleted = self.open_queues.drop_topic(topic)
        self._backlog.exclude(deleted, self.log.next_phy)
        self.indexes.delete_topic(topic)

    def delete_queue(self, topic: str, queue_id: int) -> None:
        """Remove one queue of a topic that keeps others."""
        deleted = self.open_queues.drop([(topic, queue_id)])
        self._backlog.exclude(deleted, self.log.next_phy)
        self.indexes.remove_queue(topic, queue_id)

    def truncate_queue(self, topic: str, queue_id: int, at: int) -> None:
        """Drop a queue's units from log offset `at` on. Its offsets will name other messages, so it gets a new `Queue`."""
        if (index := self.indexes.get(topic, queue_id)) is not None:
            index.truncate(at)
        self.open_queues.drop([(topic, queue_id)])

    def close_files(self) -> None:
        """Close all handles without writing."""
        self.indexes.close()
        if self.index is not None:
            self.index.close()
        self.log.close()


__all__ = ["QUEUE_FOLDER", "DispatchEntry", "Queue", "Store"]
