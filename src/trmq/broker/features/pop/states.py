"""`PopStates`: the `Progress` of all groups, kept in line with their consumer offsets.

A `Progress` is the pop state of one group in one queue: its leases, and the next offset to lend. Its *floor* is its lowest unfinished
offset, and `committed` is the consumer offset that it has last seen or set.

The consumer offsets stay the authority. If anyone else moves or removes a group's offset (a reset, a tool, a pull consumer, a deletion),
its `Progress` begins anew from there, and its handles become stale. A commit that moves the offset forward, as from a slave, only finishes
the messages below it. `progress` checks that at each use.

A *snapshot* writes all leases to the journal again, so that a reader can begin with it (`snapshots`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from itertools import takewhile

import attrs

from trmq.broker.features.feature import BrokerServices
from trmq.errors import RemoteProtocolError
from trmq.log import Queue
from trmq.log.base.cold_reads import read_nowait
from trmq.runtime.signals import Signal
from trmq.wire.codes import ResponseCode
from trmq.wire.pop import asked_topic

from .decisions import Cursor
from .journal import Span
from .journal_writer import JournalWriter
from .lease_table import LeaseTable
from .loading import Loading
from .progress import MOVED_BACK, Place, Progress

START_SPANS_A_RECORD = 32
"""The most spans in one record when a group is moved back in many queues."""


@attrs.define(eq=False)
class NextSnapshot:
    """When the next snapshot is due. Changes of the leases set the signals, and `Snapshots` waits for them."""

    wanted: Signal = attrs.Factory(Signal)
    """Asks for a snapshot, after the usual pause."""
    urgent: Signal = attrs.Factory(Signal)
    """Ends that pause."""
    urgent_at: int = 0
    """When the journal reaches this queue offset, a snapshot is urgent."""


class PopStates:
    """Finds, creates and drops the `Progress` of each place in `table`, and commits its floor as the group's offset.

    Invariants:

    * Whoever changes leases calls `moved` in the same step. So the group's offset is its floor, unless somebody else has moved it.
    * A `Progress` from `progress` or `unchanged` belongs to the present queue, and its `committed` is the group's offset. After a wait,
      ask again.
    * A move back gets a span if its place is in `table` or in `_only_in_journal`. Otherwise a start would undo it from older spans.
    """

    def __init__(self, broker: BrokerServices, table: LeaseTable, writer: JournalWriter, loading: Loading, snapshot: NextSnapshot) -> None:
        self.table = table
        self._broker = broker
        self._store = broker.store
        self._offsets = broker.offsets
        self._holds = broker.holds
        self._batcher = broker.batcher
        self._writer = writer
        self._loading = loading
        self._snapshot = snapshot
        self._only_in_journal: dict[Place, int] = {}
        """The queues that are not in `table`, but that a start would find in the journal. Each has the journal's end at its last span."""
        self._offsets.on_back = self._moved_back
        self._offsets.on_first = self._drop_former_progress

    # --- finding a group's state

    def progress(self, place: Place, queue: Queue) -> Progress | None:
        """Return the group's pop state in this queue, after bringing it in line with the consumer offset.

        Others can move that offset: a reset, a tool, a pull consumer. A commit that moves it forward finishes the messages below it. Any
        other move drops all leases, and starts again from there.

        Returns None if the group has no offset in the queue. Raises `WouldBlock` or `DiskFull` if the journal cannot record the new start.
        """
        offsets = self._offsets
        known = self.table.get(place)
        if known is not None and self.is_unmoved(known, queue):
            known.found_at = self._store.open_queues.dropped
            return known
        stored = offsets.query(*place)
        reset = offsets.reset_pending(*place)
        if stored is None:
            self.table.drop(place)
            return None
        # The group has not popped here before, or a snapshot has dropped its unused `Progress`.
        if known is None and not reset and stored <= queue.next_offset:
            return self.begin(place, queue, stored)
        # Somebody else has committed a later offset, for example a slave that stood in. The leases above it stay valid.
        if known is not None and not reset and known.number == queue.number and known.committed < stored <= queue.index.max_offset:
            self._writer.note([Span(place, 0, stored)])
            known.next = max(known.next, stored)
            known.committed = stored
            self.finish(known, list(takewhile(stored.__gt__, known.leases)))
            return known
        # The group was reset or moved back, the queue is a new one, or the offset is beyond its end. The journal comes first, so that
        # nothing has changed if it raises.
        start = min(stored, queue.index.max_offset)
        if not self._broker.is_slave:
            self._writer.journal.append([self._start_span(place, start)])
            self._batcher.commit_soon()
        self.table.drop(place)
        offsets.take_reset(*place)
        offsets.commit(*place, start)
        return self._add(Progress(place, start, queue.number))

    def unchanged(self, place: tuple[str, str, int]) -> Progress | None:
        """Return the `Progress` of this place if it is certainly still valid. None means that the caller must ask `progress`.

        This is the fast path: it does not look up the queue, because the store has dropped none since `progress` did.
        """
        offsets = self._offsets
        known: Progress | None = self.table.get(place)  # type: ignore[call-overload]  # an equal tuple is much cheaper than a `Place`
        if known is None or known.found_at != self._store.open_queues.dropped or known.name in offsets.resets:
            return None
        stored = offsets.table.get(known.name)
        if stored is None or stored.get(place[2]) != known.committed:
            return None
        return known

    def is_unmoved(self, known: Progress, queue: Queue) -> bool:
        """Whether `known` is still valid: it belongs to this queue, no reset is pending, and nobody else has moved the group's offset."""
        offsets = self._offsets
        queue_id = queue.queue_id
        # The topic was deleted and created again, or the queue was truncated.
        if known.number != queue.number:
            return False
        if offsets.resets and queue_id in offsets.resets.get(known.name, ()):
            return False
        stored = offsets.table.get(known.name)
        return stored is not None and stored.get(queue_id) == known.committed

    def locate(self, cursor: Cursor) -> Cursor:
        """Fill in the cursor, if the group has a `Progress` in its queue. It is valid until that `Progress` or a queue is dropped."""
        known = self.table.get(cursor.place)
        queue = self._store.opened_queue(cursor.place[1:])
        if known is not None and queue is not None and known.number == queue.number:
            cursor.progress = known
            cursor.index = queue.index
        return cursor

    def is_current(self, progress: Progress) -> bool:
        """Whether a task may still use `progress`. Like the method `progress`, this drops or replaces one that is stale.

        Raises `WouldBlock`, or one of `UNWRITABLE`.
        """
        place = progress.place
        if self.table.get(place) is not progress:
            return False
        queue = read_nowait(self._store.disk, partial(self._store.find_queue, place.topic, place.queue_id))
        if queue is None:
            self.table.drop(place)
            return False
        return self.progress(place, queue) is progress

    def begin(self, place: Place, queue: Queue, start: int) -> Progress:
        """Commit `start` as the group's offset, and create the `Progress` of a group that has none in this queue.

        Raises `RemoteProtocolError` if the commit is refused.
        """
        if not self._offsets.commit(*place, start):
            raise RemoteProtocolError(
                "there is no room for more consumer offsets, because the broker limits their number: delete unused groups",
                ResponseCode.SYSTEM_BUSY,
            )
        self._writer.note([self._start_span(place, start)])
        return self._add(Progress(place, start, queue.number))

    def _add(self, progress: Progress) -> Progress:
        """Put a new `Progress` into the table, and return it."""
        self.table.add(progress)
        self._snapshot.wanted.set()
        self.moved(progress)
        return progress

    def _start_span(self, place: Place, start: int) -> Span:
        """The span that says that the group begins anew at `start`, without leases."""
        rewound_ms = self._offsets.rewound.get(f"{place.topic}@{place.group}", 0)
        return Span(place, start, start, anew=True, rewound_ms=rewound_ms)

    # --- after a change of leases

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
        floor = progress.floor
        if floor != progress.committed:
            offsets = self._offsets
            group, topic, queue_id = progress.place
            stored = offsets.table.get(progress.name)
            is_unmoved = stored is not None and stored.get(queue_id) == progress.committed
            if is_unmoved and offsets.commit(group, topic, queue_id, floor, key=progress.name):  # a pending reset refuses the commit
                progress.committed = floor
        if not progress.used:  # else a snapshot is due already
            progress.used = True
            self._snapshot.wanted.set()
        journal = self._writer.journal
        if journal.end >= self._snapshot.urgent_at or journal.gaps:
            self._snapshot.urgent.set()

    def wake(self, place: Place) -> None:
        """Let the held pops of its queue look again."""
        self._holds.arrived(asked_topic(place.topic, place.group), place.queue_id, 0)

    # --- when others move a consumer offset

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
                    self._only_in_journal[place] = self._writer.journal.end
                spans.append(self._start_span(place, offset))
            elif self._loading.lowered is not None:
                # The journal is being read, and may have this place. `restore` must not raise the offset again.
                self._loading.lowered.add(Place(group, topic, queue_id))
        if self._loading.is_done or self._loading.lowered is not None:
            for first in range(0, len(spans), START_SPANS_A_RECORD):
                self._writer.note(spans[first : first + START_SPANS_A_RECORD])
        if spans:  # a full disk may refuse them, and then only a snapshot replaces the earlier spans
            self._snapshot.wanted.set()
            if self._writer.journal.gaps:
                self._snapshot.urgent.set()

    def _drop_former_progress(self, group: str, topic: str, queue_ids: Iterable[int]) -> None:
        """Drop the `Progress` of each queue in which a group gets its first offset.

        It can be left from a deleted group with the same name. The new group must not skip the messages that the deleted one has acked.
        """
        for queue_id in queue_ids:
            if (group, topic, queue_id) in self.table:
                self.table.drop(Place(group, topic, queue_id))

    # --- for the reading of the journal, and for snapshots

    def restore(self, place: Place, progress: Progress, *, was_lowered: bool, reset_is_done: bool) -> None:
        """Take a `Progress` that was read from the journal, and commit its floor. It is left out if it no longer fits.

        `was_lowered`: a consumer has moved the group back during the reading. `reset_is_done`: the journal shows that a pop has carried out
        the group's last reset.
        """
        queue = self._store.find_queue(place.topic, place.queue_id)
        # The saved offsets may still have that reset as pending. It would refuse the commit below.
        if reset_is_done and not self._broker.is_slave:
            self._offsets.take_reset(*place)
        lowered_to = self._offsets.query(*place) if was_lowered else None
        if lowered_to is not None:
            # The consumer's move is newer than the journal's state.
            self._writer.note([self._start_span(place, lowered_to)])
        elif queue is None or progress.next > queue.next_offset:
            # The queue was deleted since, or has lost its end.
            pass
        elif self._offsets.commit(*place, progress.floor):
            progress.committed = progress.floor
            progress.number = queue.number
            self._add(progress)
        if place not in self.table:  # for example, a reset is pending
            self._only_in_journal[place] = self._writer.journal.end

    def drop_unused(self, progress: Progress) -> None:
        """Drop a `Progress` without leases, to save memory. The group's offset says all that it knew."""
        assert not progress.leases
        self.table.drop(progress.place)
        self._only_in_journal[progress.place] = self._writer.journal.end

    def forget_spans_before(self, start: int) -> None:
        """Note that a reader of the journal now begins at queue offset `start`, and so finds no place that has only earlier spans."""
        self._only_in_journal = {place: end for place, end in self._only_in_journal.items() if end >= start}

    def clear(self) -> None:
        """Drop all leases, because this broker ceases to serve pops."""
        self.table.reset()
        self._only_in_journal = {}
