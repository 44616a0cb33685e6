"""`Cursor`: how far a `QueueWorker` has come in one system queue."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from trmq.errors import Unreadable
from trmq.log import Store
from trmq.log.base.cold_reads import read_nowait
from trmq.log.consumequeue.queue_ends import REMEDY
from trmq.log.consumequeue.queue_index import QueueIndex


class QueueUnit(NamedTuple):
    """One message of a queue. `code` is its tags code, or its time of delivery (ms) in a timed topic."""

    offset: int
    phy: int
    size: int
    code: int


def unit_at(queue: QueueIndex, offset: int) -> QueueUnit:
    """The unit at an offset within the queue's range. Raises `Unreadable`."""
    unit = queue.unit(offset)
    if unit is None:
        raise Unreadable(f"queue {queue.folder}: the file of unit {offset} was cut while in use; {REMEDY}")
    return QueueUnit(offset, *unit)


class Cursor:
    """`offset` is the queue offset of the head: the next message to handle."""

    def __init__(self, topic: str, queue_id: int) -> None:
        self.topic = topic
        self.queue_id = queue_id
        self.offset = 0
        self.index: QueueIndex | None = None
        self.lowered = False
        """`fit` has lowered the offset. An elected master must write that into the log."""
        self.usable = True
        """False while the queue's index cannot be read."""

    def __str__(self) -> str:
        return f"queue {self.queue_id} of {self.topic}"

    @property
    def end(self) -> int:
        """The queue offset after the last message."""
        return 0 if self.index is None else self.index.max_offset

    def fit(self, store: Store) -> None:
        """Look the queue up again and bring `offset` into its range. Raises one of `UNUSABLE`."""
        self.usable, self.index = False, None
        queue = self.index = store.queue(self.topic, self.queue_id)
        self.lowered |= self.offset > self.end
        self.offset = 0 if queue is None else min(max(self.offset, queue.min_offset), queue.max_offset)
        self.usable = True

    def read(self, store: Store, unit: QueueUnit) -> memoryview | None:
        """The unit's record, None if it is gone. Raises `WouldBlock` if it is not in memory."""
        return read_nowait(store.disk, partial(store.record, unit.phy, unit.size))
