"""Decides which messages are carried forward, and whether that is worth it.

Carrying frees a part of the log only if most of that part is finished. A real backlog is not copied: it stays, and the disk fills.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import attrs
import trio

from trmq.broker.base.queue_unit import QueueUnit, unit_at
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import NOTHING
from trmq.log import Store
from trmq.log.base.dispatch import INNER_TAGS
from trmq.log.base.index_files import UNIT
from trmq.log.carried.queue import CarriedQueue
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.message import DLQ_PREFIX, SCHEDULE_TOPIC
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced

from .debts import Debt, Key, Unfinished

MESSAGES_MAX = 500_000
"""The most messages that a broker carries. Each takes about 160 bytes of memory."""
SHARE_MAX = 0.5
"""The oldest part of the log is carried forward only if its owed messages take at most this share of it."""
ROWS_A_LOOK = 4096
CHUNK_OVERHEAD = 300
ROW_OVERHEAD = 60
NOTHING_OWED = Unfinished(1 << 62)


class Limits(NamedTuple):
    """A batch ends at either limit. It becomes one chunk, and each read of a carried message reads and checks its whole chunk."""

    rows: int
    size: int

    @classmethod
    def of(cls, store: Store) -> Limits:
        """A chunk and a directory must each fit into a segment, which a test may make tiny."""
        segment_size = store.log.segment_size
        return cls(rows=max(1, min(256, segment_size // 1024)), size=min(64 << 10, segment_size // 4))


class Batch(NamedTuple):
    """Of the queue offsets [`first`, `end`), these `units` are to be carried. The others there are dropped."""

    first: int
    end: int
    units: list[QueueUnit]

    @property
    def size(self) -> int:
        """The bytes that it adds to the log. The messages of an inner batch share one record."""
        records = {unit.phy: unit.size for unit in self.units}
        return sum(records.values()) + ROW_OVERHEAD * len(self.units) + (CHUNK_OVERHEAD if records else 0)


def next_batch(store: Store, key: Key, owed: Unfinished, end: int, offset: int) -> Batch | None:
    """The next batch of a queue from queue offset `offset` on, if the log below `end` is to be deleted. None after the last one.

    A batch may be empty, so that the caller can pause. May raise `NotInMemory`, or one of `UNUSABLE`.
    """
    index = store.queue(*key)
    if index is None:
        return None
    in_log = index.stored_from if index.corrected_phy >= store.min_phy else index.find(store.min_phy)
    limits = Limits.of(store)
    if index.carried is not None and (batch := _of_chunks(index.carried, owed, end, range(offset, in_log), limits)) is not None:
        return batch
    return _of_log(index, owed.from_offset(max(offset, in_log, index.min_offset)), end, limits)


def _of_chunks(carried: CarriedQueue, owed: Unfinished, end: int, offsets: range, limits: Limits) -> Batch | None:
    """The next batch of messages that are carried already: their chunk lies below `end`, or they are no longer owed."""
    row = carried.row_from(offsets.start)
    last = carried.row_from(offsets.stop)

    def stays(row: int) -> bool:
        return carried.chunk_phys[row] >= end and carried.offsets[row] >= owed.first

    if row >= last:
        return None
    if stays(row):
        rows = range(row, min(last, row + ROWS_A_LOOK))
        following = next((carried.offsets[one] for one in rows if not stays(one)), carried.offsets[rows[-1]] + 1)
        return Batch(following, following, [])
    first = carried.offsets[row]
    filling = _Filling(limits)
    while row < last and not stays(row) and filling.takes(carried.phys[row], carried.sizes[row]):
        unit = QueueUnit(carried.offsets[row], carried.phys[row], carried.sizes[row], carried.codes[row])
        filling.add(unit, is_kept=owed.has(unit.offset))
        row += 1
    return Batch(first, carried.offsets[row - 1] + 1, filling.units)


def _of_log(index: QueueIndex, owed: Unfinished, end: int, limits: Limits) -> Batch | None:
    """The next batch of owed messages that lie in their own places below `end`."""
    stop = index.find(end) if owed.first < index.max_offset else 0
    if owed.first >= stop:
        return None
    if owed.singles:
        units = [unit_at(index, offset) for offset in owed.singles[: limits.rows] if offset < stop]
    else:
        last = unit_at(index, min(stop, owed.tail + limits.rows) - 1)
        until = index.find(last.phy + 1) if last.code == INNER_TAGS else last.offset + 1
        found = UNIT.iter_unpack(index.units(owed.tail, until - owed.tail))
        units = [QueueUnit(offset, *unit) for offset, unit in enumerate(found, owed.tail)]
    filling = _Filling(limits)
    for unit in units:
        if not filling.takes(unit.phy, unit.size):
            break
        filling.add(unit, is_kept=True)
    return Batch(owed.first, filling.units[-1].offset + 1, filling.units)


class _Filling:
    """Collects the units of one batch. It never parts the messages of an inner batch."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.units: list[QueueUnit] = []
        self._seen = 0
        self._size = 0
        self._last_phy = -1

    def takes(self, phy: int, size: int) -> bool:
        return not self._seen or phy == self._last_phy or (self._seen < self._limits.rows and self._size + size <= self._limits.size)

    def add(self, unit: QueueUnit, *, is_kept: bool) -> None:
        self._seen += 1
        self._last_phy = unit.phy
        if is_kept:
            self._size += unit.size
            self.units.append(unit)


@attrs.define
class Load:
    """What the groups still need of the log's oldest part."""

    owed: dict[Key, Unfinished]
    """Also has each queue with carried messages, so that its finished ones are dropped."""
    locations: dict[Key, int] = attrs.Factory(dict)
    """By queue: the lowest log offset at which an owed message is located."""
    lowest: int = NOTHING
    fixed_from: int = NOTHING
    """The lowest location of a message that cannot be carried."""
    waiting_size: int = 0
    """The bytes of the dead letters and the delayed messages. These end as copies: they are resent or delivered."""
    waiting_progress: int = 0
    """Changes whenever one of them leaves the oldest segment, and is 0 if none is left there."""
    delayed_size: int = 0

    def add(self, debt: Debt, location: int, end: int, reach: int) -> None:
        """Count this debt. The oldest segment ends at `end`, and retention would delete the log up to `reach`."""
        topic, group = debt.holder
        if topic == SCHEDULE_TOPIC:
            self.delayed_size += debt.size
        if not group and (topic == SCHEDULE_TOPIC or topic.startswith(DLQ_PREFIX)):
            self.waiting_size += debt.size
            self.waiting_progress += debt.unfinished.first + 1 if location < end else 0
        if location < reach or debt.key in self.owed:
            self.owed[debt.key] = self.owed.get(debt.key, NOTHING_OWED).join(debt.unfinished)
            self.locations[debt.key] = min(self.locations.get(debt.key, NOTHING), location)
        self.lowest = min(self.lowest, location)
        if not debt.can_carry:
            self.fixed_from = min(self.fixed_from, location)

    def begins_below(self, key: Key, end: int) -> bool:
        return self.locations.get(key, NOTHING) < end


def present_location(store: Store, debt: Debt) -> int:
    """At most the debt's location. It may have been carried since the survey, which serves for several segments."""
    carried = store.carried.get(*debt.key)
    if carried is None or max(debt.location, carried.phys[-1]) >= store.min_phy:
        return debt.location
    has_later_messages = carried.offsets[-1] + 1 < store.indexes.known_end(*debt.key)
    return debt.location if has_later_messages else carried.lowest_chunk(debt.unfinished.first)


async def is_worth_it(store: Store, load: Load, reach: int) -> bool:
    """Whether the owed messages of the oldest segment should be carried forward.

    The answer is yes if they are few. It is also yes for a segment full of them, such as the dead letters of one bad hour, if enough
    finished messages lie behind it. Retention may delete the log up to `reach`.
    """
    size = store.log.segment_size
    reach = min(reach, load.fixed_from - load.fixed_from % size)
    total, free = store.disk.space(store.config.commit_log_path)
    scales = _Scales(store, load)
    length = size
    while store.min_phy + size <= reach:
        end = min(store.min_phy + length, reach)
        # The first segment is measured in full: its copies need space before its deletion frees any.
        bytes_max = size * 2 if length == size else (end - store.min_phy) * SHARE_MAX
        cost = await scales.cost(end, bytes_max)
        if cost is None or (length == size and total > 0 and cost > free // 2):
            return False
        if cost <= (end - store.min_phy) * SHARE_MAX:
            return True
        if end == reach:
            return False
        length *= 2
    return False


class _Weight(NamedTuple):
    size: int = 0
    new: int = 0
    """The messages that are not carried yet."""


class _Scales:
    """Weighs ever longer parts of the log. It reads a queue only while that may have further owed messages."""

    def __init__(self, store: Store, load: Load) -> None:
        self._store = store
        self._load = load
        self._complete: dict[Key, _Weight] = {}
        self._pace = Pace()

    async def cost(self, end: int, bytes_max: float) -> int | None:
        """The bytes that carry the log below `end` forward, or some number above `bytes_max`. None if there are too many messages."""
        size = 0
        new = 0
        async for key in paced(self._load.owed, self._pace):
            if self._load.begins_below(key, end):
                weight = self._complete.get(key) or await self._weigh(key, end, bytes_max - size)
                size += weight.size
                new += weight.new
            if new and self._store.carried.count + new > MESSAGES_MAX:
                return None
            if size > bytes_max:
                break
        return size

    async def _weigh(self, key: Key, end: int, bytes_max: float) -> _Weight:
        """Weigh one queue's messages below `end`, but stop at either limit."""
        store = self._store
        carried = store.carried.get(*key) or CarriedQueue()
        find = partial(next_batch, store, key, self._load.owed[key], end)
        weight = _Weight()
        offset = 0
        while weight.size <= bytes_max and weight.new <= MESSAGES_MAX:
            batch = await must_read(store.disk, partial(find, offset), is_patient=False)
            if batch is None:
                break
            offset = batch.end
            new = sum(carried.row_of(unit.offset) is None for unit in batch.units)
            weight = _Weight(weight.size + batch.size, weight.new + new)
            if self._pace.due():
                await trio.lowlevel.checkpoint()
        if not carried and offset >= store.indexes.known_end(*key):
            self._complete[key] = weight
        return weight
