"""The entries that an append prepares for dispatch, and the queues to which they belong.

An entry waits in the store until its records may become visible. `take_ready` takes the entries that may.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Protocol, TypeAlias

from trmq.log.base.dispatch import TIMED_TOPICS
from trmq.log.base.index_files import UNIT
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.index.index_file import PACKED_KEY
from trmq.log.index.key_index import Indexed


class Queue:
    """A queue in use: its index, and the offset the next append gets."""

    __slots__ = ("committed_next", "index", "next_offset", "number", "queue_id", "timed", "topic", "topic_bytes", "topic_field")

    def __init__(self, topic: str, queue_id: int, index: QueueIndex, number: int) -> None:
        self.topic = topic
        self.queue_id = queue_id
        self.index = index
        self.timed = topic in TIMED_TOPICS
        """Whether the queue's units hold the time of delivery in place of a tags code."""
        self.number = number
        """Unique among all queues that this store has opened. A topic that is deleted and created again gets new numbers."""
        self.next_offset = index.max_offset
        self.committed_next = self.next_offset
        """`next_offset` as of the last commit. A failed write sets `next_offset` back to it."""
        self.topic_bytes = topic.encode()
        self.topic_field = bytes((len(self.topic_bytes) & 0xFF,)) + self.topic_bytes
        """The topic as a record has it, with a length of one byte. It is not valid for a topic that needs two."""


DISPATCHED_AT_ONCE = 1_000
"""`QueueUnits` per dispatch step. They take a few milliseconds."""
QueueUnits: TypeAlias = tuple[Queue, int, int, int, bytes]
"""Consecutive units of a queue: queue, first queue offset, start and end of their records in the log, units."""
DispatchEntry: TypeAlias = tuple[int, int, Sequence[QueueUnits], Sequence[Indexed], Sequence[int]]
"""A record, a batch or a run of sends, for dispatch: start, end (exclusive), units, keys, and for a run the end of each send."""


def weight(entries: Iterable[DispatchEntry]) -> int:
    """Return the cost of dispatching these entries: the number of their `QueueUnits`, and at least 1 for each entry."""
    return sum([len(entry[2]) or 1 for entry in entries])


def without(queues: set[Queue], entries: Iterable[DispatchEntry]) -> list[DispatchEntry]:
    """Copy the entries without the units of these deleted queues."""
    return [(start, end, [one for one in units if one[0] not in queues], keys, ends) for start, end, units, keys, ends in entries]


def take_ready(waiting: deque[DispatchEntry], offset: int, weight_max: int) -> tuple[list[DispatchEntry], int]:
    """Remove and return the first entries of `waiting` that end at or below `offset`, up to a `weight` of about `weight_max`.

    A run of sends is split if only its first sends qualify. The second result is the log offset up to which nothing is left to dispatch.
    """
    ready: list[DispatchEntry] = []
    while waiting:
        _, end, units, _, ends = waiting[0]
        if end > offset and not (ends and ends[0] <= offset):
            break
        if weight_max <= 0:
            return ready, ready[-1][1]
        weight_max -= len(units) or 1
        if end > offset:
            first, waiting[0] = _split(waiting[0], bisect_right(ends, offset))
            ready.append(first)
        else:
            ready.append(waiting.popleft())
    return ready, offset


def _split(run: DispatchEntry, count: int) -> tuple[DispatchEntry, DispatchEntry]:
    """Split a run into its first `count` sends and the others. A slave may have reported only a part of a run."""
    start, end, all_units, packed, ends = run
    border = ends[count - 1]
    early = list[QueueUnits]()
    late = list[QueueUnits]()
    for queue, first, phy, last_end, units in all_units:
        places = [(at, size) for at, size, _ in UNIT.iter_unpack(units)]
        if cut := bisect_left(places, (border,)):
            early.append((queue, first, phy, sum(places[cut - 1]), units[: cut * UNIT.size]))
        if cut < len(places):
            late.append((queue, first + cut, places[cut][0], last_end, units[cut * UNIT.size :]))
    keys = b"".join([one for one in packed if isinstance(one, bytes)])
    cut = PACKED_KEY.size * bisect_left([phy for _, phy, _ in PACKED_KEY.iter_unpack(keys)], border)
    early_keys, late_keys = ([some] if some else [] for some in (keys[:cut], keys[cut:]))
    return (start, border, early, early_keys, ends[:count]), (border, end, late, late_keys, ends[count:])


class LogDispatcher(Protocol):
    """Builds the indexes from a copied log. See `Follower`."""

    released: bool

    def dispatch(self, bytes_max: int) -> bool: ...
