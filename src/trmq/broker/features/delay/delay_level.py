"""`Level`: the progress of one delay level, and the times at which this process first saw its messages."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.queue_unit import QueueUnit, unit_at
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord
from trmq.log import Store
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.message import SCHEDULE_TOPIC

SEEN_STEPS = 64
"""A level records arrival times with a precision of its delay divided by this number."""


class Level:
    """The progress of one delay level in its queue of the schedule topic.

    Levels count from 1. A `retired` level is not in the configuration any more, so only its messages tell its delay.
    """

    def __init__(self, number: int, delay_ms: int, *, retired: bool = False) -> None:
        self.number = number
        self.queue_id = number - 1
        self.offset = 0
        """The queue offset of the head: the next message to deliver."""
        self.index: QueueIndex | None = None
        self.lowered = False
        """`fit` has lowered the offset. A master must write that into the log."""
        self.usable = True
        """False while the queue's index cannot be read."""
        self.delay_s = delay_ms / 1000
        self.retired = retired
        self.stored = 0
        """The offset that was last written into the file."""
        self.seen: deque[tuple[int, float]] = deque()
        """(end, at): all messages below queue offset `end` had come at Trio time `at`."""
        self.longer = -1, 0.0
        """The queue offset of a message, and by how much (s) its own delay is longer than the level's."""

    @property
    def end(self) -> int:
        """The queue offset after the last message."""
        return 0 if self.index is None else self.index.max_offset

    def fit(self, store: Store) -> None:
        """Look the queue up again and bring `offset` into its range. Raises one of `UNUSABLE`."""
        self.usable = False
        self.index = None
        queue = self.index = store.queue(SCHEDULE_TOPIC, self.queue_id)
        self.lowered |= self.offset > self.end
        self.offset = 0 if queue is None else min(max(self.offset, queue.min_offset), queue.max_offset)
        self.usable = True
        if self.retired:
            self.delay_s = self._head_delay_s(store) or self.delay_s

    def read(self, store: Store, unit: QueueUnit) -> memoryview | None:
        """The unit's record, None if it is gone. Raises `WouldBlock` if it is not in memory, and `Damaged` if its damage lasts."""
        return read_nowait(store.disk, partial(store.record, unit.phy, unit.size))

    def _head_delay_s(self, store: Store) -> float:
        """The delay of the head, 0 if it is unknown."""
        with suppress(CorruptRecord, Damaged, *UNUSABLE):
            if self.index is not None and self.offset < self.end:
                unit = unit_at(self.index, self.offset)
                if (record := store.record(unit.phy, unit.size)) is not None:
                    return max(0, unit.code - decode_record(record).store_ms) / 1000
        return 0.0

    def restart(self, now: float) -> None:
        """Count all waiting messages as seen now. After a truncation of the log, the earlier times may be those of other messages."""
        self.seen.clear()
        self.longer = -1, 0.0
        if self.end > self.offset:
            self.note(self.end, now)

    def note(self, end: int, now: float) -> None:
        """Record that the messages below queue offset `end` have arrived at Trio time `now`."""
        self._forget_delivered()  # a slave never calls `latest`, so `seen` would grow without limit
        step = self.delay_s / SEEN_STEPS
        # Close arrivals share one entry, which keeps `seen` short. It gets the later time, so no message becomes due early.
        if len(self.seen) > 1 and now - self.seen[-2][1] < step:
            self.seen[-1] = (end, now)
        elif not self.seen or end > self.seen[-1][0]:
            self.seen.append((end, now))

    def _forget_delivered(self) -> None:
        while self.seen and self.seen[0][0] <= self.offset:
            self.seen.popleft()

    def longer_s(self, view: memoryview, due_ms: int) -> float:
        """By how much the record's own delay is longer than the level's. The configuration may have changed since it was stored."""
        with suppress(CorruptRecord):
            return max(0.0, (due_ms - decode_record(view, check_crc=False).store_ms) / 1000 - self.delay_s)
        return 0.0

    def latest(self) -> float:
        """Trio time at which the head has waited its full delay since it was seen."""
        self._forget_delivered()
        longer_s = self.longer[1] if self.longer[0] == self.offset else 0.0
        return (self.seen[0][1] if self.seen else trio.current_time()) + self.delay_s + longer_s
