"""`Loss`: the messages in a damaged range of the log, and the placeholders that take that range when it is given up."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

import attrs

from trmq.common.inner_batch import FLAGS
from trmq.common.record import BLANK_SIZE_MIN, MAGIC_BLANK
from trmq.errors import CorruptRecord
from trmq.log.base.dispatch import INNER_TAGS
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.base.placeholder import encode_placeholder, least_size
from trmq.log.commitlog.segment import BLANK
from trmq.message import (
    CARRIED_TOPIC,
    COMPACTED_TOPIC,
    INNER_BASE,
    INNER_NUM,
    MEMBER_TOPIC_PREFIX,
    REVIVE_TOPIC_PREFIX,
    TRANSACTION_ROLLBACK,
    encode_properties,
)

FILLER_TOPIC = "_"
"""A *filler* is a placeholder for bytes that no queue points to. It is marked as rolled back, so it enters no index."""
FILLER_BYTES_MIN = least_size(FILLER_TOPIC)
FILLER_BYTES = 256 << 10
QUEUES_NAMED = 3
CONSEQUENCES = {
    CARRIED_TOPIC: "up to some hundred old messages are lost, such as dead letters, which were carried forward from a deleted log file",
    COMPACTED_TOPIC: "a compaction topic loses messages of its snapshot, or the whole snapshot of a queue",
    MEMBER_TOPIC_PREFIX: (
        "a broker that has not applied these records misses changes of topics, groups, users, offsets or locks, also deletions"
    ),
    REVIVE_TOPIC_PREFIX: "leases and acks are forgotten, so popped messages may be delivered again",
}
"""What the loss of records means, by the beginning of the name of the broker's own topic."""


class LostRun(NamedTuple):
    """Consecutive messages of one queue, from queue offset `first` on, with their queue units."""

    topic: str
    queue_id: int
    first: int
    units: bytes

    @property
    def end(self) -> int:
        return self.first + len(self.units) // UNIT_SIZE

    def __str__(self) -> str:
        offsets = f"offset {self.first}" if self.end == self.first + 1 else f"offsets {self.first} to {self.end - 1}"
        consequence = next((f" ({text})" for prefix, text in CONSEQUENCES.items() if self.topic.startswith(prefix)), "")
        return f"topic {self.topic}, queue {self.queue_id}, {offsets}{consequence}"


class Slot(NamedTuple):
    """One lost record. `inner` is the number of its messages if it was an inner batch, and otherwise 0."""

    phy: int
    size: int
    topic: str
    queue_id: int
    queue_offset: int
    inner: int

    def encode(self, store_ms: int) -> bytes:
        """Its placeholder. Raises `CorruptRecord` if the size is too small for that."""
        properties = encode_properties({INNER_NUM: str(self.inner), INNER_BASE: str(self.queue_offset)}) if self.inner else b""
        if self.size < least_size(self.topic) + len(properties):
            raise _misfit(self.phy)
        return encode_placeholder(
            self.phy,
            self.size,
            store_ms,
            topic=self.topic,
            queue_id=self.queue_id,
            queue_offset=self.queue_offset,
            sys_flag=FLAGS if self.inner else 0,
            properties=properties,
        )


@attrs.define
class Loss:
    """The damaged bytes [start, end) of one segment. They begin and end at borders of records."""

    start: int
    end: int
    closes_segment: bool
    runs: list[LostRun] = attrs.Factory(list)

    @property
    def messages(self) -> int:
        return sum(run.end - run.first for run in self.runs)

    def summary(self) -> str:
        """Name the first queues that have messages here."""
        named = "; ".join(map(str, self.runs[:QUEUES_NAMED])) or "no message of a queue"
        more = len(self.runs) - QUEUES_NAMED
        return f"{named}; and messages of {more} more queues" if more > 0 else named

    def parts(self) -> Iterator[Slot | range]:
        """Yield the lost records and the free ranges between them, in log order. Raises `CorruptRecord` if the units do not fit."""
        at = self.start
        for slot in heapq.merge(*map(_slots, self.runs)):
            if slot.phy != at:
                if slot.phy - at < FILLER_BYTES_MIN:
                    raise _misfit(slot.phy)
                yield range(at, slot.phy)
            yield slot
            at = slot.phy + slot.size
        if at != self.end or self.closes_segment:
            if self.end - at < (BLANK_SIZE_MIN if self.closes_segment else FILLER_BYTES_MIN):
                raise _misfit(at)
            yield range(at, self.end)

    def records(self, store_ms: int) -> Iterator[bytes]:
        """Yield the placeholders for the whole range, and the blank if it closes the segment. Raises `CorruptRecord`."""
        for part in self.parts():
            if isinstance(part, Slot):
                yield part.encode(store_ms)
                continue
            at = part.start
            while at < part.stop:
                size = FILLER_BYTES if part.stop - at > 2 * FILLER_BYTES else part.stop - at
                if self.closes_segment and at + size == self.end:
                    yield BLANK.pack(size, MAGIC_BLANK).ljust(size, b"\0")
                else:
                    yield encode_placeholder(at, size, store_ms, topic=FILLER_TOPIC, sys_flag=TRANSACTION_ROLLBACK)
                at += size

    def add_unplaced(self, topic: str, queue_id: int, offsets: range, after: int) -> int:
        """Add messages that have no units, at free places from log offset `after` on. Returns how many have fitted."""
        size = least_size(topic)
        units = bytearray()
        for free in [part for part in self.parts() if isinstance(part, range) and part.start >= after]:
            stop = free.stop - BLANK_SIZE_MIN if self.closes_segment and free.stop == self.end else free.stop
            at = free.start
            while len(units) // UNIT_SIZE < len(offsets) and at + size <= stop:
                # The last one takes a rest that is too small for a filler.
                taken = size if stop - at - size >= FILLER_BYTES_MIN else stop - at
                units += UNIT.pack(at, taken, 0)
                at += taken
        if units:
            self.runs.append(LostRun(topic, queue_id, offsets.start, bytes(units)))
        return len(units) // UNIT_SIZE


def _slots(run: LostRun) -> Iterator[Slot]:
    offset = run.first
    for (phy, size, tags), same in groupby(UNIT.iter_unpack(run.units)):
        count = sum(1 for _ in same)
        yield Slot(phy, size, run.topic, run.queue_id, offset, count if tags == INNER_TAGS else 0)
        offset += count


def _misfit(phy: int) -> CorruptRecord:
    return CorruptRecord(
        f"the consume queues do not match the damaged records at log offset {phy}, so they are damaged too: stop the broker, run `trmq "
        "store forget STORE consumequeue`, and then `trmq store give-up STORE`"
    )
