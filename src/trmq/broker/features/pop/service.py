"""`Pops`: the `Progress` of all groups on a master, and the tasks that end invisible times, write dead letters and take snapshots.

A `Progress` is the pop state of one group in one queue: its leases, and the next offset to lend. The handlers of pops and acks change it
through `Pops`. The changes go to the journal (`journal`). A *snapshot* writes all leases there again, so that a reader can begin with it.

The consumer offsets stay the authority. If anyone else moves or removes a group's offset (a reset, a tool, a pull consumer, a deletion),
its `Progress` begins anew from there, and its handles become stale. A commit that moves the offset forward, as from a slave, only finishes
the messages below it. `progress` checks that at each use.

A slave that stands in for its master (`switching.stand_in`) reads the journal, but writes nothing.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import takewhile
from typing import Any
from weakref import WeakValueDictionary

import msgspec
import trio

from trmq.broker.base.master_work import wait_for_disk, write_all
from trmq.broker.features.feature import READS_OF_A_RECORD, BrokerServices, Feature
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.tables.deletion import GROUP
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal, RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log import Queue
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.index_files import UNUSABLE
from trmq.log.consumequeue.unpacking import DECODED_A_STEP
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.log.index.key_index import QUERY_MAX
from trmq.message import ORIGIN_MESSAGE_ID, RETRY_PREFIX, RETRY_TOPIC, REVIVE_TOPIC_PREFIX, UNIQ_KEY, StoredMessage, encode_host, message_id
from trmq.runtime.signals import Signal
from trmq.wire.codes import ResponseCode
from trmq.wire.fate import FOR_POPS
from trmq.wire.hand_over import NeedsMaster
from trmq.wire.names import dlq_topic, retry_topic
from trmq.wire.pop import OF_A_SLAVE, asked_topic
from trmq.wire.retry_policy import with_reason

from .decisions import Cursor, Decisions
from .journal import QUEUE_ID, READER, UNUSABLE_PAUSE_S, UNWRITABLE, InFlight, Journal, Replay, Span, record_at, restated
from .lease_table import LeaseTable
from .progress import MOVED_BACK, Lease, Place, Progress
from .resends import Resends
from .retries import GroupRetries
from .revival import APACHE_QUEUES_MAX, Revival
from .stranded import StrandedRetries

logger = logging.getLogger("trmq.broker")

LOADING_S = 2.0
"""How long after the start a request waits for the journal. Its connection waits with it."""
HAND_BACK_S = 2.0
"""A slave finds its returned master within a second, and then hands its commits back. An earlier pop would repeat all the slave's work."""

SNAPSHOT_S = 10.0
"""A snapshot follows a change after this time. Each lease adds a millisecond."""
SNAPSHOT_RECORDS = 20_000
"""A snapshot comes sooner after so many records of the journal. Each lease and each `Progress` adds one."""
DEFERRED_S = 0.05
"""Deferred spans get a record of their own after this time."""
DEFERRED_SPANS_MAX = 32
"""So many deferred spans get a record at once."""

BLOCKED_SPANS_MAX = 256
"""When so many spans wait for a blocked log, requests wait too."""
BEGINNINGS_A_RECORD = 32
"""The most spans in one record when a group is moved back in many queues."""
EXPIRED_A_STEP = 1_000
SLAVE_IDS = 1 << 30
"""A slave's handles have its broker id modulo this, because a broker id has 64 bits, and a `revive_qid` only 32."""

# The limits of one step that writes dead letters.
DEAD_LETTERS_A_STEP = 32
DEAD_LETTER_BYTES = 256 << 10


class Pops(Feature):
    """The feature of pop consumption: keeps the leases of all groups, and keeps the journal and the consumer offsets in line with them.

    Requests call `check` first.

    Requests and the tasks all change leases. Each change must move the consumer offset, the count of leases and the next deadline in the
    same step. The methods of `table` do the last two, and `moved` does the first.
    """

    properties = frozenset({FOR_POPS})

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self.store = broker.store
        self.offsets = broker.offsets
        self.topics = broker.topics
        self.groups = broker.groups
        self.deleted = broker.deleted
        self.holds = broker.holds
        self.batcher = broker.batcher
        self.put = broker.put
        self.now_ms = broker.now_ms
        self.topic = REVIVE_TOPIC_PREFIX + broker.config.broker_cluster_name
        self.journal = Journal(self.store, self.topic, self.now_ms, self._is_void)
        self.table = LeaseTable()
        """The queues that have leases, or were used lately."""
        self.decisions = Decisions()
        self.defers = False
        """Whether `defer` may be called. Not under elections: a transfer pauses the log at any moment, and must pass all leases on."""
        self._deferred = Signal()
        self.attempts: WeakValueDictionary[object, Any] = WeakValueDictionary()
        """The newest orderly pop of each group, queue and attempt id, while it is held."""
        self.dry: set[object] = set()
        """The searches that found nothing since `SuspendedPulls.marks` had the value `dry_at`. Equal held pops need not repeat them."""
        self.dry_at = 0
        self.retries = GroupRetries(self.topics, self.groups, self.offsets)
        self._revival = Revival(broker, self.topic, partial(self.settle, []), self.wake)
        self.resends = Resends(broker, partial(self.settle, []), self.wake, self.note)
        self.stranded = StrandedRetries(broker, self, self.resends)
        self._serving = False
        """The journal has been read, and requests are served."""
        self._loaded = trio.Event()
        self._loading_until = 0.0
        """Until this Trio time a request waits for the journal. Later it is refused."""
        self._lowered: set[Place] | None = None
        """While the journal is read: the queues in which a consumer has lowered its group's offset."""
        self._only_in_journal: dict[Place, int] = {}
        """The queues that are not in `table`, but that a start would find in the journal. Each has the journal's end at its last span."""
        self._spent: deque[tuple[Progress, int, Lease]] = deque()
        """The messages without attempts left that wait to become dead letters, each with its offset and its last lease."""
        self._inherited_ms = 0
        """The store time at which the log ended when the journal was read."""
        self._snapshot_at = 0
        """When the journal reaches this queue offset, a snapshot is urgent."""
        self._dying = Signal()
        """Wakes `_write_dead_letters`."""
        self._changed = Signal()
        """Asks for a snapshot, after the usual pause."""
        self._urgent = Signal()
        """Ends that pause."""
        self.hand_back_until = -math.inf
        """Pops that are not orderly wait for this time."""
        self.lender = 0
        """The `revive_qid` of new handles. It is 0 unless this slave stands in."""
        self.stood_in_at = -math.inf
        """When this broker last ceased to stand in."""
        self._lacks_master: Callable[[], bool] = lambda: False
        self.offsets.on_back = self._moved_back
        self.offsets.on_first = self._drop_former_progress

    # --- for requests

    @property
    def stands_in(self) -> bool:
        return self.lender > 0

    def check_master(self, what: str) -> None:
        """Raises `NeedsMaster` on a slave. `what` names the kind of request in the error, in the plural."""
        if self.broker.is_slave:
            remark = f"this broker is a slave, and {what} wait for the master of {self.broker.config.broker_name}: ask that one"
            raise NeedsMaster(remark, ResponseCode.NO_PERMISSION)

    def check(self) -> None:
        """Make sure that a request may use the leases now.

        Raises `WouldBlock` while the log is paused, while too many spans wait for a blocked log, and for up to `LOADING_S` while the
        journal is read. Raises `RemoteProtocolError` if the leases are unknown after that, and `NeedsMaster` on a slave that does not stand
        in.
        """
        # This slave does not stand in, or its master has returned since the request came.
        if self.broker.is_slave and not (self.stands_in and self._lacks_master()):
            self.check_master("pops")
        if self.store.paused is not None:
            raise WouldBlock(self.store.paused)
        if self._serving:
            if self.journal.blocked is not None:
                self._check_blocked()
            return
        self.end_head_start()
        if trio.current_time() < self._loading_until:
            raise WouldBlock(self._wait_for_journal)
        raise RemoteProtocolError("this broker does not know now which messages are popped: try again", ResponseCode.SYSTEM_BUSY)

    def _check_blocked(self) -> None:
        """If `BLOCKED_SPANS_MAX` spans wait for a blocked log, try to write them. Raises `WouldBlock` if it is still blocked."""
        journal = self.journal
        if len(journal.deferred) >= BLOCKED_SPANS_MAX:
            self.note([])
            if journal.deferred and journal.blocked is not None:
                raise WouldBlock(journal.blocked)

    def check_offsets(self) -> None:
        """Make sure that a request may move a consumer offset now. Raises like `check` while a journal is read.

        The reading may raise a group's offset, and would so undo the move.
        """
        if self._lowered is not None and self.journal.end:
            self.check()

    async def offsets_known(self) -> None:
        """Wait for the journal as long as a request may, and then call `check_offsets`."""
        await self._wait_for_journal()
        self.check_offsets()

    async def _wait_for_journal(self) -> None:
        with trio.move_on_at(self._loading_until):
            await self._loaded.wait()

    def is_unmoved(self, known: Progress, queue: Queue) -> bool:
        """Whether `known` is still valid: it belongs to this queue, no reset is pending, and nobody else has moved the group's offset."""
        offsets = self.offsets
        queue_id = queue.queue_id
        if known.number != queue.number or (offsets.resets and queue_id in offsets.resets.get(known.name, ())):
            return False
        return (stored := offsets.table.get(known.name)) is not None and stored.get(queue_id) == known.committed

    def locate(self, cursor: Cursor) -> Cursor:
        """Fill in the cursor, if the group has a `Progress` in its queue. It is valid until that `Progress` or a queue is dropped."""
        known = self.table.get(cursor.place)
        queue = self.store.opened_queue(cursor.place[1:])
        if known is not None and queue is not None and known.number == queue.number:
            cursor.progress = known
            cursor.index = queue.index
        return cursor

    def unchanged(self, place: tuple[str, str, int]) -> Progress | None:
        """A fast path of `progress` that does not look up the queue. None means that the caller must ask `progress`."""
        offsets = self.offsets
        known = self.table.get(place)  # type: ignore[call-overload]  # an equal tuple is much cheaper than a `Place`
        if known is None or known.found_at != self.store.queues_dropped or known.name in offsets.resets:
            return None
        return known if (stored := offsets.table.get(known.name)) is not None and stored.get(place[2]) == known.committed else None

    def progress(self, place: Place, queue: Queue) -> Progress | None:
        """Return the group's pop state in this queue, after bringing it in line with the consumer offset.

        Others can move that offset: a reset, a tool, a pull consumer. A commit that moves it forward finishes the messages below it. Any
        other move drops all leases, and starts again from there.

        Returns None if the group has no offset in the queue. Raises `WouldBlock` or `DiskFull` if the journal cannot record the new start.
        """
        offsets = self.offsets
        known = self.table.get(place)
        if known is not None and self.is_unmoved(known, queue):
            known.found_at = self.store.queues_dropped
            return known
        stored = offsets.query(*place)
        reset = offsets.reset_pending(*place)
        if stored is None:
            self.table.drop(place)
            return None
        if known is None and not reset and stored <= queue.next_offset:
            return self.begin(place, queue, stored)
        # Somebody else has committed a later offset, for example a slave that stood in. The leases above it stay valid.
        if known is not None and not reset and known.number == queue.number and known.committed < stored <= queue.index.max_offset:
            self.note([Span(place, 0, stored)])
            known.next = max(known.next, stored)
            known.committed = stored
            self.finish(known, list(takewhile(stored.__gt__, known.leases)))
            return known
        # The group was reset or moved back, the queue is a new one, or the offset is beyond its end. The journal comes first, so that
        # nothing has changed if it raises.
        start = min(stored, queue.index.max_offset)
        if not self.broker.is_slave:
            self.journal.append([self._beginning(place, start)])
            self.batcher.commit_soon()
        self.table.drop(place)
        offsets.take_reset(*place)
        offsets.commit(*place, start)
        return self._add(Progress(place, start, queue.number))

    def begin(self, place: Place, queue: Queue, start: int) -> Progress:
        """Commit `start` as the group's offset, and create the `Progress` of a group that has none in this queue.

        Raises `RemoteProtocolError` if the commit is refused.
        """
        if not self.offsets.commit(*place, start):
            raise RemoteProtocolError("there is no room for more consumer offsets: delete unused groups", ResponseCode.SYSTEM_BUSY)
        self.note([self._beginning(place, start)])
        return self._add(Progress(place, start, queue.number))

    def _beginning(self, place: Place, start: int) -> Span:
        """The span that says that the group begins anew at `start`, without leases."""
        rewound_ms = self.offsets.rewound.get(f"{place.topic}@{place.group}", 0)
        return Span(place, start, start, anew=True, rewound_ms=rewound_ms)

    def times_max(self, group: str) -> int:
        return self.retries.times_max(group)

    def finish(self, progress: Progress, offsets: Iterable[int]) -> None:
        """End the leases of these offsets, and advance the consumer offset. This writes nothing to the journal."""
        self.table.finish(progress, offsets)
        self.moved(progress)

    def finish_below(self, progress: Progress, min_offset: int) -> None:
        """End the leases of the messages that have left the queue."""
        if progress.floor < min_offset:
            self.finish(progress, list(takewhile(min_offset.__gt__, progress.leases)))

    def moved(self, progress: Progress) -> None:
        """Commit the lowest unfinished offset as the group's offset, and ask for a snapshot. Call this after each change of `progress`.

        If somebody else has moved the group's offset meanwhile, that offset stays.
        """
        if (floor := progress.floor) != progress.committed:
            offsets = self.offsets
            group, topic, queue_id = progress.place
            is_unmoved = (stored := offsets.table.get(progress.name)) is not None and stored.get(queue_id) == progress.committed
            if is_unmoved and offsets.commit(group, topic, queue_id, floor, key=progress.name):  # a pending reset refuses the commit
                progress.committed = floor
        if not progress.used:  # else a snapshot is due already
            progress.used = True
            self._changed.set()
        if self.journal.end >= self._snapshot_at or self.journal.gaps:
            self._urgent.set()

    def note(self, spans: list[Span]) -> None:
        """Write these spans to the journal, as a record for which no answer waits. A slave writes nothing.

        If the log is blocked, `run` writes them later. After other failures they count as a gap.
        """
        if self.broker.is_slave:
            return
        if self.journal.note(spans) is not None:
            self.batcher.commit_soon()
        elif self.journal.deferred:
            self._deferred.set()

    def defer(self, spans: list[Span]) -> None:
        """Let these spans, which finish no message, wait for the next record."""
        deferred = self.journal.deferred
        if not deferred:
            self._deferred.set()
        deferred += spans
        if len(deferred) >= DEFERRED_SPANS_MAX:
            self.note([])

    def stop_deferring(self) -> None:
        """Write the deferred spans, and defer no more. This master is about to leave, and the next one shall know all leases."""
        self.defers = False
        self._write_deferred()

    def _write_deferred(self) -> None:
        if self._serving and self.journal.deferred:
            self.note([])

    def commit_soon(self) -> None:
        if not self.broker.is_slave:
            self.batcher.commit_soon()

    async def settle(self, spans: list[Span]) -> None:
        """Commit the appended records and these spans, and wait until they are visible. Raises `DiskFull`.

        If the journal cannot be written, this waits only for the commit. Otherwise the caller would append its records again and again."""
        journal = self.journal

        def append() -> int:
            nonlocal spans
            try:
                journal.append(spans)
            except WouldBlock:
                # These spans cannot wait: the disk may refuse their dead letters meanwhile, or their group may be reset.
                if spans:
                    journal.gaps += 1
                spans = []
                raise
            except UNWRITABLE:
                journal.gaps += 1
                return 0
            return journal.end

        (end,) = await write_all([append], self.batcher.commit)
        await journal.visible.reach(end)

    def wake(self, place: Place) -> None:
        """Let the held pops of its queue look again."""
        self.holds.arrived(asked_topic(place.topic, place.group), place.queue_id, 0)

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        """Redirect a message with `FOR_POPS`, such as a resent dead letter, from a group's retry topic to the queue that its pops read."""
        if FOR_POPS not in request.properties or request.again or not request.topic.startswith(RETRY_PREFIX):
            return None
        self.check()
        return self.resends.moved(request)

    def arrived(self, queue_id: int, max_offset: int) -> None:
        if queue_id == QUEUE_ID:
            self.journal.visible.advance(max_offset)
        elif queue_id < APACHE_QUEUES_MAX:
            self._revival.arrival.notify_all()

    def _moved_back(self, group: str, topic: str, offsets: Mapping[int, int]) -> None:
        """Write into the journal at once that a group was reset or moved back to these offsets, which are given by queue id.

        Otherwise a start would take the lower offset for one that was saved before the last acks, and would raise it again.
        """
        spans = []
        for queue_id, offset in offsets.items():
            key = group, topic, queue_id  # an equal tuple is much cheaper than a `Place`, and most groups do not pop
            if key in self.table or key in self._only_in_journal:
                place = Place(group, topic, queue_id)
                if place in self.table:
                    # Two commits, from 5 to 10 and back to 7, must not look like one from 5 to 7.
                    self.table[place].committed = MOVED_BACK
                else:
                    self._only_in_journal[place] = self.journal.end
                spans.append(self._beginning(place, offset))
            elif self._lowered is not None:
                self._lowered.add(Place(group, topic, queue_id))
        if self._serving or self._lowered is not None:
            for first in range(0, len(spans), BEGINNINGS_A_RECORD):
                self.note(spans[first : first + BEGINNINGS_A_RECORD])
        if spans:  # a full disk may refuse them, and then only a snapshot replaces the earlier spans
            self._changed.set()
            if self.journal.gaps:
                self._urgent.set()

    def _drop_former_progress(self, group: str, topic: str, queue_ids: Iterable[int]) -> None:
        """Drop the `Progress` of each queue in which a group gets its first offset.

        It can be left from a deleted group with the same name. The new group must not skip the messages that the deleted one has acked.
        """
        for queue_id in queue_ids:
            if (group, topic, queue_id) in self.table:
                self.table.drop(Place(group, topic, queue_id))

    def _is_void(self, span: Span, phy: int) -> bool:
        """Whether a span from log offset `phy` must not be written any more.

        That is so if its group or topic was deleted since, or if a reset is pending and the span does not state that reset.
        """
        place = span.place
        if self.deleted.covers(GROUP + place.group, phy) or self.deleted.covers(place.topic, phy):
            return True
        states_the_reset = span.anew and span.start == self.offsets.query(*place)
        return self.offsets.reset_pending(*place) and not states_the_reset

    def _add(self, progress: Progress) -> Progress:
        self.table.add(progress)
        self._changed.set()
        self.moved(progress)
        return progress

    def _current(self, progress: Progress) -> bool:
        """Whether a task may still use `progress`. Like `Pops.progress`, this drops or replaces one that is stale.

        Raises `WouldBlock`, or one of `UNWRITABLE`.
        """
        place = progress.place
        if self.table.get(place) is not progress:
            return False
        queue = read_nowait(self.store.disk, partial(self.store.find_queue, place.topic, place.queue_id))
        if queue is None:
            self.table.drop(place)
        return queue is not None and self.progress(place, queue) is progress

    # --- the tasks

    async def run(self) -> None:
        """Read the journal, start the master's tasks, and then write the deferred spans whenever they have waited `DEFERRED_S`."""
        self._hold_requests()
        self.defers = not self.broker.config.elects
        if self._slave_may_have_served:
            self.hand_back_until = trio.current_time() + HAND_BACK_S
        try:
            await self.load()
            async with trio.open_nursery() as nursery:
                for task in (self.expire, self._write_dead_letters, self._take_snapshots, self._revival.run, self.resends.run):
                    nursery.start_soon(task)
                nursery.start_soon(self.stranded.run)
                while True:
                    await self._deferred.wait()
                    if self.journal.blocked is not None:
                        await self.journal.blocked()
                    await trio.sleep(DEFERRED_S)
                    self._write_deferred()
        finally:
            self._forget()

    def begin_as_slave(self, lacks_master: Callable[[], bool]) -> None:
        """Begin to stand in for the master. `lacks_master` says whether the master is still away.

        Requests wait from now on. Call `load` and `expire` next, and `end_as_slave` in any case.
        """
        self.lender = OF_A_SLAVE + self.broker.config.broker_id % SLAVE_IDS
        self._lacks_master = lacks_master
        self._hold_requests()

    def end_as_slave(self) -> None:
        """Stop standing in: drop all leases, and wake the requests that wait for the journal."""
        self.lender = 0
        self.stood_in_at = trio.current_time()
        self._forget()
        self._loaded.set()

    def _hold_requests(self) -> None:
        """Prepare for `load`. Requests wait for it, for `LOADING_S` at most."""
        self.journal = Journal(self.store, self.topic, self.now_ms, self._is_void)
        self.decisions = Decisions()
        self._loaded = trio.Event()
        self._loading_until = trio.current_time() + LOADING_S

    def _forget(self) -> None:
        self._refuse_requests()
        self.table = LeaseTable()
        self.decisions = Decisions()
        self._spent = deque()
        self.defers = False
        self._only_in_journal = {}

    def stop(self) -> None:
        self._refuse_requests()
        super().stop()

    def _refuse_requests(self) -> None:
        self._serving = False
        self._loading_until = 0.0
        self._lowered = None

    @property
    def _slave_may_have_served(self) -> bool:
        return not self.broker.config.elects and self.broker.group_file.known.slaves > 0

    def _keeps(self, lent: InFlight) -> bool:
        """Whether a kept lease of the journal (see `clients.holders`) stays a kept one.

        It does not if the journal may lack its ack or its nack: the log may have lost its end, or a slave that stood in may have got it.
        The holder has then dropped the message, and a kept lease would hide it for hours. A slave gets neither for an orderly lease.
        """
        return not (self.broker.holders.log_may_lack_acks or (self._slave_may_have_served and lent.attempt is None))

    async def load(self) -> None:
        """Read the journal, and begin to serve. Raises one of `UNUSABLE`."""
        lowered = self._lowered = set()
        await self.journal.open()
        self._inherited_ms = self.store.last_store_ms
        self._snapshot_at = self.journal.end + SNAPSHOT_RECORDS
        if not self.broker.is_slave:
            await self.give_head_start(READS_OF_A_RECORD * (self.journal.end - (self.offsets.query(READER, self.topic, QUEUE_ID) or 0)))
        replay = Replay(self.broker, self._keeps)
        found = await replay.read(self.topic, self.journal.end)
        for place, progress in found.items():
            if self.broker.is_slave and not self._lacks_master():  # the master is back, and its offsets may be newer than the journal
                break
            queue = self.store.find_queue(place.topic, place.queue_id)
            # A pop has carried out the reset, but the saved offsets may still have it as pending.
            if place in replay.popped_after_rewind and not self.broker.is_slave:
                self.offsets.take_reset(*place)  # it would refuse the commit below
            # A consumer has moved the group back while the journal was read. That move is newer than the journal's state.
            if place in lowered and (offset := self.offsets.query(*place)) is not None:
                self.note([self._beginning(place, offset)])
            elif queue is not None and progress.next <= queue.next_offset and self.offsets.commit(*place, progress.floor):
                progress.committed = progress.floor
                progress.number = queue.number
                self._add(progress)
            if place not in self.table:  # for example, a reset is pending
                self._only_in_journal[place] = self.journal.end
            await trio.lowlevel.checkpoint()
        if replay.dropped_kept:  # without a snapshot, a second restart would read those leases as kept again
            self._urgent.set()
        self.broker.holders.inherit(trio.current_time(), replay.holders)
        self._serving = True
        self._lowered = None
        self._loaded.set()

    async def expire(self) -> None:
        """End invisible times when they are over, and wake the held pops. Never returns.

        A message without attempts left goes to `_write_dead_letters`. On a slave it stays as it is.
        """
        while True:
            progress = await self.table.next_due()
            group = progress.place.group
            kept_until = partial(self.broker.holders.kept_until, group, self.now_ms())
            spent = progress.expire(trio.current_time(), self.times_max(group), EXPIRED_A_STEP, kept_until)
            self.table.wake_at(progress, progress.deadline)
            if spent and not self.broker.is_slave:
                self._spent.extend((progress, offset, progress.leases[offset]) for offset in dict.fromkeys(spent))
                self._dying.set()
            if progress.due:
                self.wake(progress.place)

    async def _write_dead_letters(self) -> None:
        """Turn the messages in `_spent` into dead letters, some in each step. Never returns.

        A message is finished only when its dead letter is visible. Otherwise a fault could keep the consumer offset and lose the dead
        letter.
        """
        while True:
            if self._spent:
                self._dying.set()
            await self._dying.wait()
            written: list[tuple[Progress, int, Lease]] = []
            wait = None
            start = self.store.log.next_phy
            decoded = self.store.unpacker.decoded
            try:
                while self._spent and len(written) < DEAD_LETTERS_A_STEP and self.store.log.next_phy < start + DEAD_LETTER_BYTES:
                    self._append_dead_letter(*self._spent[0])
                    written.append(self._spent.popleft())
                    if self.store.unpacker.decoded > decoded + DECODED_A_STEP:
                        break
            except (WouldBlock, DiskFull) as error:
                wait = partial(wait_for_disk, error)
            except (CorruptRecord, MessageIllegal, *UNUSABLE) as error:
                self._postpone(*self._spent.popleft(), error)
            # The disk was full, so these dead letters are not stored. Write them again later.
            if written and not await self._finish_dead_letters(written):
                self._spent.extend(written)
                wait = partial(trio.sleep, SPACE_RETRY_S)
            if wait is not None:
                await wait()

    def _append_dead_letter(self, progress: Progress, offset: int, lease: Lease) -> None:
        """Append a copy of the message to the group's dead-letter topic.

        It appends nothing if the lease has changed or ended, if the message has expired, or if an earlier master has stored the copy.
        """
        if not self._current(progress) or progress.leases.get(offset) is not lease:
            return
        group, topic, queue_id = progress.place
        if (record := read_nowait(self.store.disk, partial(record_at, self.store, topic, queue_id, offset))) is None:
            return
        message = decode_record(record)
        own = self.broker.put_hooks.without(message.properties)
        phy = max(0, message.phy_offset)  # no CRC covers this field
        origin = {ORIGIN_MESSAGE_ID: message_id(encode_host(message.store_host), phy)} | own
        if topic != retry_topic(group) or RETRY_TOPIC not in origin:
            origin[RETRY_TOPIC] = asked_topic(topic, group)
        if self._has_dead_letter(dlq_topic(group), message, origin, lease):
            return
        origin = with_reason(origin, lease.failure)
        self.topics.create(dlq_topic(group), 1)
        request = PutRequest.copy_of(message, dlq_topic(group), 0, origin, reconsume_times=message.reconsume_times + lease.counted)
        try:
            self.put(request)
        except MessageIllegal:  # the properties have no room for those that were added
            self.put(msgspec.structs.replace(request, properties=own))

    def _has_dead_letter(self, topic: str, message: StoredMessage, properties: dict[str, str], lease: Lease) -> bool:
        """Whether an earlier master has stored this dead letter, and died before the journal said so. Raises `WouldBlock`.

        It makes only one step of a search in the key index, so False proves nothing.
        """
        if lease.pop_ms > self._inherited_ms or UNIQ_KEY not in properties:
            return False
        search = self.store.search(
            topic, key=properties[UNIQ_KEY], max_count=QUERY_MAX, begin_ms=0, end_ms=1 << 62, from_phy=max(0, message.phy_offset + 1)
        )
        read_nowait(self.store.disk, search.step)
        for view in search.found:
            dead = decode_record(view, check_crc=False)
            is_of_this_lease = lease.pop_ms <= dead.store_ms <= self._inherited_ms and not self.deleted.covers(topic, dead.phy_offset)
            if is_of_this_lease and dead.body == message.body and properties.items() <= dead.properties.items():
                return True
        return False

    async def _finish_dead_letters(self, written: list[tuple[Progress, int, Lease]]) -> bool:
        """Commit the appended dead letters, wait until they are visible, and finish their messages. Returns False if the disk was full."""
        try:
            await self.settle([Span(one.place, at, at + 1) for one, at, lease in written if self._holds(one, at, lease)])
        except DiskFull:
            return False
        for progress, offset, lease in written:
            if self._holds(progress, offset, lease):
                self.finish(progress, (offset,))
                self.wake(progress.place)
        return True

    def _holds(self, progress: Progress, offset: int, lease: Lease) -> bool:
        """Whether `progress` is still in the table, and the offset still has this very lease."""
        return self.table.get(progress.place) is progress and progress.leases.get(offset) is lease

    def _postpone(self, progress: Progress, offset: int, lease: Lease, error: Exception) -> None:
        """Log that a dead letter has failed, and extend the lease by `UNUSABLE_PAUSE_S`. When it ends, the dead letter is tried again."""
        group, topic, queue_id = progress.place
        logger.error("message %d in queue %d of %s cannot become a dead letter of %s now: %s", offset, queue_id, topic, group, error)
        if self._holds(progress, offset, lease):
            self.table.lend(progress, (offset,), msgspec.structs.replace(lease, until=trio.current_time() + UNUSABLE_PAUSE_S))

    async def _take_snapshots(self) -> None:
        """Take a snapshot some time after each change, and move the offset of `READER` to its start. Never returns."""
        while True:
            await self._changed.wait()
            with trio.move_on_after(SNAPSHOT_S + self.table.leased / 1000):
                await self._urgent.wait()
            self._changed.clear()
            journal = self.journal
            start = journal.end
            gaps = journal.gaps
            self._snapshot_at = start + SNAPSHOT_RECORDS + self.table.leased + len(self.table)
            self._urgent.clear()
            try:
                await self._snapshot()
            except (WouldBlock, *UNWRITABLE):
                self.batcher.commit_soon()
                await trio.sleep(SPACE_RETRY_S)
                self._changed.set()
                continue
            # Records are missing, so `start` may be wrong. Readers keep the former start until another snapshot is complete.
            if journal.gaps:
                self._changed.set()
            else:
                self.offsets.commit(READER, self.topic, QUEUE_ID, start)
                self._only_in_journal = {place: end for place, end in self._only_in_journal.items() if end >= start}
            journal.gaps -= gaps

    async def _snapshot(self) -> None:
        """Write all leases to the journal again, in steps.

        A `Progress` without leases is dropped if it was not used since the last snapshot, which has its offset.
        """
        for number, progress in enumerate(list(self.table.values()), 1):
            if not number % 64:
                await self._commit()
            if not self._current(progress):
                continue
            if not progress.used and not progress.leases:
                self.table.drop(progress.place)
                self._only_in_journal[progress.place] = self.journal.end
                continue
            queue = self.store.queue(progress.place.topic, progress.place.queue_id)
            if queue is not None:
                self.finish_below(progress, queue.min_offset)
            progress.used = False
            # Ask for one more snapshot, which drops this `Progress` if it stays unused.
            if not progress.leases:
                self._changed.set()
            for part, one in enumerate(restated(progress, trio.current_time), 1):
                # The `Progress` was dropped or moved back during a commit. Its other spans would state what is no longer true.
                if self.table.get(progress.place) is not progress or progress.committed == MOVED_BACK:
                    break
                self.journal.append([one])
                if not part % 16:
                    await self._commit()
        # Forget the decisions. Their consumers may be gone, and their cursors keep dropped leases in memory.
        self.decisions = Decisions()
        await self._commit()
        self.journal.notice_refusals()

    async def _commit(self) -> None:
        await self.batcher.commit()
        await trio.lowlevel.checkpoint()
