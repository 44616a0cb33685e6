"""Decides when a slave may defer dispatch. It uses no Trio; `dispatcher` carries out its decisions.

A step of dispatch costs time for each queue that it touches. One read has a few records, each for another queue. So a busy slave lets
hundreds of records gather for one step. A slave with little load defers nothing.

Times are seconds of a clock that does not jump.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from trmq import kernel
from trmq.message import MEMBER_TOPIC_PREFIX

DEFERRED_S_MAX = 0.15
"""The longest time for which a record is deferred."""

DEFERRED_BYTES_MAX = 384 << 10
"""The most deferred bytes. A request or the next report may wait for one step of this size."""
DEFERRED_BYTES_MAX_IN_PYTHON = 32 << 10
"""The same limit without the kernel."""


# A leaky bucket: the slave is busy when its reads are `BURST_READS` ahead of this rate.
READS_A_SECOND = 50
BURST_READS = 50

LOAD_MAX = BURST_READS + 5
"""The capacity of that bucket. So a pause of about 0.1 s ends a busy time, however long that was."""
ALONE_S = 0.25
"""After a request for the newest records, the next one is expected for this long.

A reader of a backlog is never held, so only its last request shows that it is there.
"""
_CHANGES_TOPIC = MEMBER_TOPIC_PREFIX.encode()


class Deferral:
    """Measures a slave's load, and tracks its deferred records. `has_readers` says whether a held request waits for messages."""

    def __init__(self, segment_size: int, has_readers: Callable[[], bool]) -> None:
        self.due_at = inf
        """When the deferred records must be dispatched. Infinite if there are none."""
        self.burst_reads = BURST_READS
        """With 0, the slave counts as busy at any load."""
        self.asked_at = -inf
        """When somebody last needed the newest records."""
        self._size = 0
        """The number of deferred bytes."""
        self._size_max = DEFERRED_BYTES_MAX if kernel.compiled else DEFERRED_BYTES_MAX_IN_PYTHON
        self._segment_size = segment_size
        self._has_readers = has_readers
        self._load = self._appended_at = 0.0
        self._urgent_end = 0
        """Nothing is deferred until dispatch has reached this log offset."""

    def appended(self, offset: int, records: memoryview, now: float) -> None:
        """Note the records of one read, which begin at the log offset `offset`. Updates the load, and marks records that must not wait."""
        self._load = min(max(0.0, self._load - (now - self._appended_at) * READS_A_SECOND) + 1, LOAD_MAX)
        self._appended_at = now
        size = len(records)
        needs_two_steps = size > self._size_max or offset % self._segment_size + size >= self._segment_size
        # A task applies the changes of tables, so they must be dispatched before a request comes: it may be that of a deleted user.
        # A body that has the name of their topic only costs an early step.
        if needs_two_steps or _CHANGES_TOPIC in records.tobytes():
            self._urgent_end = offset + size

    def defer(self, dispatched: int, size: int) -> bool:
        """Defer the `size` bytes after the log offset `dispatched` until `due_at`, if that is allowed. Returns whether it is."""
        if self._load <= self.burst_reads or size > self._size_max or dispatched < self._urgent_end or self._has_readers():
            return False
        if size:
            self._size = size
            self.due_at = min(self.due_at, self._appended_at + DEFERRED_S_MAX)
        return True

    def is_left_alone(self) -> bool:
        """Whether copying is all that this slave has to do: it is busy, and nobody reads there."""
        return self._size > 0 and self._appended_at > self.asked_at + ALONE_S

    def take(self) -> int:
        """End the wait, and return the number of deferred bytes."""
        size = self._size
        self._size = 0
        self.due_at = inf
        return size
