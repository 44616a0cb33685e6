"""`Compaction`: holds retention back for compaction topics, has snapshots written, and serves reads.

A *snapshot* is a copy, in the log, of the newest message of each key of one queue. Its last record is its *seal* (see `snapshots`).

**A queue needs the log from its snapshot on, and from its first later message on.** Retention removes nothing of that, not even on a full
disk. A snapshot counts when it is durable here and dispatched, which under elections means committed. A slave follows the same rule, so it
waits for its master's snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf

import msgspec
import trio

from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices, Feature
from trmq.broker.tables.attributes import is_compacted
from trmq.common.message_filter import Filter
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal, OffsetOutOfRange
from trmq.host import NotInMemory, WouldBlock
from trmq.log import Pull
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.retention import Pressure
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.consumequeue.time_search import Boundary
from trmq.message import COMPACTED_TOPIC
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal, paced

from . import reading
from .snapshots import SEALS, Seal, Snapshots
from .writer import SnapshotWriter

logger = logging.getLogger("trmq.broker")

COMPLAIN_S = 600.0
"""The least time between two log lines about a failure, or about files that cannot be removed."""
RETRY_S = 60.0
"""The pause after a failed snapshot. Each attempt reads the whole queue."""
GAIN_MIN = 1 / 8
"""On a full disk, new snapshots must free this share of a log file. Otherwise each few messages would cause a copy of all."""
FAILURES = (CorruptRecord, Damaged, DiskFull, MessageIllegal, msgspec.DecodeError, *UNUSABLE)


class Compaction(Feature):
    """The feature of compaction topics. Reads and retention use it in either role, and only a master writes snapshots."""

    topic = COMPACTED_TOPIC

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self._store = broker.store
        self._topics = broker.topics
        self.snapshots = Snapshots(broker.store, broker.deleted)
        self.used = False
        """Whether the log may have a snapshot. If not, all topics are read in the ordinary way."""
        self._dispatched = Signal()
        """Set when a record of a snapshot has been dispatched."""
        self._renew = Signal()
        self._wanted = 0
        """`run` renews the snapshots of the queues that need the log below this offset. 0 if nothing is asked."""
        self._held_since: tuple[int, float] | None = None  # a needed log offset, and since when (Trio time) retention waits for it
        self._quiet_until = -inf
        self._log_bytes: dict[Seal, int] = {}
        """How much of the log a snapshot takes, for those that this broker has written."""

    def arrived(self, queue_id: int, max_offset: int) -> None:
        self.used = True
        self._dispatched.set()

    async def read_seals(self) -> bool:
        """Bring `snapshots` up to date. A new master does so before it accepts messages. Returns False if a seal is damaged."""
        try:
            self.used |= await must_read(self._store.disk, partial(self._store.find_queue, COMPACTED_TOPIC, SEALS)) is not None
            pace = Pace()
            while self.used and await must_read(self._store.disk, self.snapshots.read_seal, is_patient=False):
                if pace.due():
                    await trio.lowlevel.checkpoint()
        except FAILURES as error:
            self.used = True
            self._complain(
                "the snapshots of compaction topics (copies of the newest message of each message key) cannot be read, so retention "
                f"deletes no commit log file: {error}"
            )
            return False
        return True

    # --- reading

    def before_request(self, topic: str) -> None:
        """Read the new seals before a request for a compaction topic, as many as one step allows.

        Raises `WouldBlock` while many seals are unread, as at a new slave. Without this, the request would read them all in one step.
        """
        pace = Pace()
        has_read = False
        try:
            with suppress(*FAILURES):  # a read that needs the seal reports it
                while is_compacted(self._topics.get(topic)) and (has_read := self.snapshots.read_seal()):
                    if pace.due():
                        raise WouldBlock(trio.lowlevel.checkpoint)
        except NotInMemory as missing:
            # A request may raise `NotInMemory` only a few times, and then reads on the event loop. So after progress, wait with
            # `WouldBlock` instead.
            if has_read:
                raise WouldBlock(partial(missing.load, self._store.disk)) from None
            raise

    def pull(self, topic: str, queue_id: int, offset: int, max_messages: int, max_bytes: int, wanted: Filter | None, unpacks: bool) -> Pull:
        """`Store.pull`, with the messages that only a snapshot has."""
        found = self._snapshot_of(topic, queue_id, offset)
        if found is not None and offset < found[1].min_offset:
            seal, index = found
            if (kept := reading.pull(self.snapshots, seal, index, max(offset, 0), max_messages, max_bytes, wanted)) is not None:
                return kept
            # The snapshot has nothing more, so go on with the queue. But if the snapshot ends before the queue begins, this slave lacks
            # messages. Then the offset stays, and the store's answer sends the consumer to the master.
            if seal.end >= index.min_offset:
                offset = index.min_offset
        return self._store.pull(topic, queue_id, offset, max_messages, max_bytes, wanted, unpacks)

    def min_offset(self, topic: str, queue_id: int) -> int:
        """The first offset of any queue, as clients shall see it.

        A compaction queue begins at 0 for ever. So no consumer starts too late, even if it asks a slave that lacks the snapshot.
        """
        index = self._store.queue(topic, queue_id)
        return 0 if index is None or is_compacted(self._topics.get(topic)) else index.min_offset

    def offset_by_time(self, topic: str, queue_id: int, ms: int, boundary: Boundary = "LOWER") -> int:
        """`Store.offset_by_time`, with the messages that only a snapshot has."""
        found = self._snapshot_of(topic, queue_id)
        # The last message up to `ms` is the one before the first message from `ms + 1` on.
        since = ms + 1 if boundary == "UPPER" else ms
        if found is None or self._store.offset_by_time(topic, queue_id, since) > found[1].min_offset:
            return self._store.offset_by_time(topic, queue_id, ms, boundary)
        offset = min(reading.first_since(self.snapshots, found[0], since), found[1].min_offset)
        if boundary == "UPPER":
            offset -= 1
        return max(0, offset)

    def _snapshot_of(self, topic: str, queue_id: int, offset: int = -1) -> tuple[Seal, QueueIndex] | None:
        """The seal of the queue's snapshot and the queue's index, or None if it has no snapshot.

        None also if the queue itself serves `offset`. So a damaged seal fails only the reads that may need a snapshot.
        """
        if not self.used or not is_compacted(self._topics.get(topic)):
            return None
        index = self._index(topic, queue_id)
        # An empty queue does not count, because reading a seal may move its offsets (`Snapshots._continue_queue`).
        if index is not None and index.min_offset <= offset and index.min_offset < index.max_offset:
            return None
        # Read all seals. Without its snapshot, a consumer would be moved past the kept messages.
        while self.snapshots.read_seal():
            pass
        index = self._index(topic, queue_id)
        snapshot = self.snapshots.get(topic, queue_id)
        return None if snapshot is None or index is None else (snapshot.seal, index)

    def _index(self, topic: str, queue_id: int) -> QueueIndex | None:
        """The queue's index, with a minimum offset that agrees with the log's start. None if there is no such queue.

        Retention raises the minimums only some time after it has removed a segment. Meanwhile a pull would skip the expired units, and not
        look in the snapshot.
        """
        index = self._store.queue(topic, queue_id)
        if index is not None:
            index.correct_min(self._store.min_phy)
        return index

    async def incomplete(self) -> str | None:
        """A compaction topic of which this broker has neither the first messages nor their snapshot. None if there is none."""

        def lacks(topic: str, queue_id: int) -> bool:
            index = self._index(topic, queue_id)
            snapshot = self.snapshots.get(topic, queue_id)
            return index is not None and index.min_offset > (0 if snapshot is None else snapshot.seal.end)

        await self.read_seals()
        async for key in paced(await self._needs()):
            if await loaded(self._store.disk, partial(lacks, *key)):
                return key[0]
        return None

    # --- retention

    @property
    def holds_files(self) -> bool:
        """Whether retention may be unable to remove a file without a master."""
        return self.used or bool(self._names())

    async def kept_from(self, wanted: int) -> int:
        """The lowest log offset that must stay. Retention wants to remove the log below `wanted`: a master makes that possible soon."""
        needed = self._store.max_phy if await self.read_seals() else 0
        # A slave keeps the chunks that have no seal yet. Ask for them before `_needs`, because a pull may read the seal meanwhile.
        if self.used and not self.working:
            needed = min(needed, await self._need(self.snapshots.unsealed_from))
        needed = min([needed, *(await self._needs()).values()])
        if needed < wanted:
            # A disk may stay full, for example with another program's files. Retention then also wants the files of fresh snapshots, and
            # the master would copy those for ever.
            if self.broker.store_service.cleaner.level is not Pressure.FORCE or await self._copies_free_space(needed):
                self.renew_below(wanted)
            self._note_held(needed)
        # A failover may still remove a snapshot that the queues show. So all the log must stay.
        return 0 if self.used and self.broker.unsure() else needed

    async def _copies_free_space(self, needed: int) -> bool:
        """Whether new snapshots would free `GAIN_MIN` of a log file. The queues need the log from the offset `needed` on."""
        store = self._store
        size = store.log.segment_size
        copied_bytes = 0
        async for seal in paced(self.snapshots.seals()):
            copied_bytes += await self._need(partial(self._next_snapshot_bytes, seal))
        # Other records lie between the snapshots, or behind them.
        gain_behind = store.max_phy - max(needed, store.min_phy) - copied_bytes
        # The snapshots begin late in their first file, and their copies would begin earlier in theirs.
        gain_before = max(needed, store.min_phy) % size - store.max_phy % size
        return max(gain_behind, gain_before) > GAIN_MIN * size

    def _next_snapshot_bytes(self, seal: Seal) -> int:
        """How large the snapshot after this one will probably be. 0 if only writing it can tell."""
        index = self._store.queue(seal.topic, seal.queue_id)
        # A user has replaced large values by short ones, to make room. The log cannot grow now, so no later round would find a gain.
        if self._store.refuse_writes is not None and index is not None and index.max_offset > seal.end:
            return 0
        return self._log_bytes.get(seal, 0)

    def _names(self) -> set[str]:
        """The topics that are configured for compaction, and those that have a snapshot."""
        listed = {name for name, config in self._topics.table.items() if config.attributes and is_compacted(config)}
        return listed | self.snapshots.topics()

    async def _needs(self) -> dict[tuple[str, int], int]:
        """The lowest log offset that each compaction queue needs, by topic and queue id."""
        names = self._names()
        pace = Pace()
        needs: dict[tuple[str, int], int] = {}
        for topic, ids in self._store.indexes.of_topics(names).items() if names else ():
            async for queue_id in paced(ids, pace):
                needs[topic, queue_id] = await self._need(partial(self._needed_from, topic, queue_id))
        return needs

    async def _need(self, read: Callable[[], int]) -> int:
        """Call `read`, which returns a needed log offset or a size. After a failure, log it and return 0: the whole log is needed."""
        try:
            return await loaded(self._store.disk, read, is_patient=False)
        except FAILURES as error:
            self._complain(f"a compaction queue cannot be read, so retention deletes no commit log file: {error}")
            return 0

    def _needed_from(self, topic: str, queue_id: int) -> int:
        """The lowest log offset that a queue needs: that of its snapshot, or of its first message that the snapshot does not cover."""
        index = self._index(topic, queue_id)
        snapshot = self.snapshots.get(topic, queue_id)
        # The snapshot is not durable yet. After a power cut, the queue would need the older log again.
        if snapshot is not None and snapshot.end_phy > self._store.flushed:
            return 0
        needed, offset = (self._store.max_phy, 0) if snapshot is None else (snapshot.seal.phy, snapshot.seal.end)
        if index is not None and (offset := max(offset, index.min_offset)) < index.max_offset:
            needed = min(needed, unit_at(index, offset).phy)
        return needed

    def _note_held(self, needed: int) -> None:
        """Note that retention waits at this log offset. A slave warns when that has lasted for `COMPLAIN_S`."""
        now = trio.current_time()
        if self._held_since is None or self._held_since[0] != needed:
            self._held_since = needed, now
        elif now - self._held_since[1] > COMPLAIN_S and not self.working:
            self._held_since = needed, now
            logger.warning(
                "this slave keeps expired commit log files until the master has compacted them: the master must be a trmq broker with "
                "the same retention and disk size"
            )

    # --- writing, on a master

    def renew_below(self, phy: int) -> None:
        """Write new snapshots of the queues that need the log below `phy`: retention wants to remove it, or a slave lacks it."""
        if self.working and phy > self._store.min_phy and self._names():
            self._wanted = max(self._wanted, phy)
            self._renew.set()

    async def run(self) -> None:
        """Write the snapshots that `renew_below` asks for."""
        while True:
            await self._renew.wait()
            try:
                while self._wanted and await self._seals_count():
                    wanted = self._wanted
                    self._wanted = 0
                    self._log_bytes = {seal: self._log_bytes.get(seal, 0) for seal in self.snapshots.seals()}  # drops the replaced ones
                    if not all([await self._write(*key) for key, needed in (await self._needs()).items() if needed < wanted]):
                        await trio.sleep(RETRY_S)
            finally:
                self._wanted = 0

    async def _seals_count(self) -> bool:
        """Wait until the appended seals are dispatched and durable. Otherwise their queues would be copied again.

        Returns False if a seal is damaged.
        """
        while (readable := await self.read_seals()) and self.snapshots.seal_waits:
            await self._dispatched.wait()
        if self.used:
            await self.broker.store_service.flush()
        return readable

    async def _write(self, topic: str, queue_id: int) -> bool:
        """Write a new snapshot of one queue. Returns False after a failure."""
        disk = self._store.disk
        try:
            await loaded(disk, partial(self._index, topic, queue_id))
            former = await loaded(disk, partial(self.snapshots.get, topic, queue_id))
            wanted = is_compacted(self._topics.get(topic)) or topic in self.snapshots.topics()  # the topic may be a new one by now
            if wanted and (queue := self._store.find_queue(topic, queue_id)) is not None:
                writer = SnapshotWriter(self.broker, self.snapshots, queue, self._dispatched)
                seal = await writer.write(None if former is None else former.seal)
                self._log_bytes[seal] = writer.log_bytes
                await self.read_seals()  # else one pull may have to read the seals of all queues in one step
        except OffsetOutOfRange:
            pass
        except FAILURES as error:
            self._complain(f"queue {queue_id} of topic {topic} cannot be compacted, so retention deletes no commit log file: {error}")
            return False
        return True

    def _complain(self, sentence: str) -> None:
        """Log an error, at most one in `COMPLAIN_S`. Each pass of retention may fail in the same way, for many queues."""
        if trio.current_time() >= self._quiet_until:
            self._quiet_until = trio.current_time() + COMPLAIN_S
            logger.error("%s", sentence)
