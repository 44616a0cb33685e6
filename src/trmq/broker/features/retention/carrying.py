"""Decides which messages are carried forward, and whether that is worth it.

Carrying frees a part of the log only if most of that part is finished. A real backlog is not copied: it stays, and the disk fills.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import trio

from trmq.broker.base.queue_unit import QueueUnit, unit_at
from trmq.broker.base.reading_rule import must_read
from trmq.log import Store
from trmq.log.base.dispatch import INNER_TAGS
from trmq.log.base.index_files import UNIT
from trmq.log.carried.queue import CarriedQueue
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.runtime.pacing import Pace

from .debts import Key, Unfinished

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


async def is_worth_it(store: Store, owed: Mapping[Key, Unfinished], reach: int, fixed_from: int) -> bool:
    """Whether the owed messages of the oldest segment should be carried forward.

    The answer is yes if they are few. It is also yes for a segment full of them, such as the dead letters of one bad hour, if enough
    finished messages lie behind it. Retention may delete the log up to `reach`, and nothing from `fixed_from` on can be carried.
    """
    size = store.log.segment_size
    reach = min(reach, fixed_from - fixed_from % size)
    total, free = store.disk.space(store.config.commit_log_path)
    length = size
    while store.min_phy + size <= reach:
        end = min(store.min_phy + length, reach)
        # The first segment is measured in full: its copies need space before its deletion frees any.
        bytes_max = size * 2 if length == size else (end - store.min_phy) * SHARE_MAX
        cost = await _cost(store, owed, end, bytes_max)
        if cost is None or (length == size and total > 0 and cost > free // 2):
            return False
        if cost <= (end - store.min_phy) * SHARE_MAX:
            return True
        if end == reach:
            return False
        length *= 2
    return False


async def _cost(store: Store, owed: Mapping[Key, Unfinished], end: int, bytes_max: float) -> int | None:
    """The bytes that carry the log below `end` forward, or some number above `bytes_max`. None if there are too many messages."""
    size = 0
    new = 0
    pace = Pace()
    for key, unfinished in owed.items():
        offset = 0
        while batch := await must_read(store.disk, partial(next_batch, store, key, unfinished, end, offset), is_patient=False):
            offset = batch.end
            size += batch.size
            new += sum(unit.phy >= store.min_phy for unit in batch.units)
            if new and store.carried.count + new > MESSAGES_MAX:
                return None
            if size > bytes_max:
                return size
            if pace.due():
                await trio.lowlevel.checkpoint()
        if pace.due():
            await trio.lowlevel.checkpoint()
    return size
